"""SFT and RAFT, which train on the domain rows alone."""
