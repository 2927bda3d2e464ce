"""Opens the stored directories of earlier releases."""
