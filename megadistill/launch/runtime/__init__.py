"""The code that runs on each node of a job: it starts, monitors and stops the processes."""
