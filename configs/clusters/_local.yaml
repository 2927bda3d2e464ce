# yaml-language-server: $schema=../schemas/run.json
# Two CPU nodes of the Slurm cluster that slurm/local_cluster.sh starts on this machine.
cluster: {nodes: 2, partition: main, time_minutes: 60, signal_seconds: 60}
