# `megadistill recover` with its defaults.
include: specialize.yaml
specialist: "{specialist}"
