"""`megadistill verify` and `doctor`: offline checks that a machine or cluster can train."""
