"""Keeps the programs and the stored directories of earlier releases working."""
