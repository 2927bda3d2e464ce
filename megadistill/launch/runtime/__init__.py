"""The code that runs on each node of a job: it starts, watches and stops the processes."""
