# yaml-language-server: $schema=../schemas/run.json
# Jobs in the image of containers/Dockerfile, which srun starts through Pyxis and Enroot. The directory you
# submit from is the working directory, so it must be among the mounts.
# Include it after your site's profile.
cluster:
  modules: []
  scratch: null
  container:
    kind: pyxis
    image: /shared/images/megadistill.sqsh
    mounts:
      - /shared                  # runs, data and configurations
      - /local:/local
    python: /opt/megadistill/.venv/bin/python
    share_caches: true           # HF_HOME, MEGADISTILL_CACHE, and writable caches of kernel libraries
    options: [--no-container-mount-home]
