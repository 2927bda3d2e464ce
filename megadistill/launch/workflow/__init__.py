"""Work that consists of several jobs: shards, stages and campaigns."""
