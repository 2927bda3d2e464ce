"""Stage 1 of RAFT: rewrite raw answers, filter the rewrites by similarity, and fuse the two."""
