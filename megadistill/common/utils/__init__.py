"""General utilities, independent of training: files, locks, hashes, imports and sockets."""
