"""`megadistill diagnose`: probes two models, and reports the abilities that one has lost."""
