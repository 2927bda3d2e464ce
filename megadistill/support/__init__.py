"""Small utilities that know nothing about training: files, locks, hashes, imports and sockets."""
