"""The descriptions of the model families that need more than a row in `convert.families`."""
