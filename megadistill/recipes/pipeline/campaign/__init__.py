"""Turns a recipe's settings into the configs of one ordinary campaign.

`stages.py` lists the stages, and is the best file to read first.
"""
