"""Workflows that consist of several jobs: shards, stages and campaigns."""
