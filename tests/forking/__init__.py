"""Starts trainers, engines and shards by forking a server that has already done their imports."""
