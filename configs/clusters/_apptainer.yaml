# yaml-language-server: $schema=../schemas/run.json
# Jobs in the image of containers/megadistill.def, run by Apptainer. The directory you submit from is the
# working directory, so it must be among the mounts.
# Include it after your site's profile.
cluster:
  modules: [apptainer]
  scratch: null
  container:
    kind: apptainer
    image: /shared/images/megadistill.sif
    mounts:
      - /shared                  # runs, data and configurations
    python: /opt/megadistill/.venv/bin/python
    share_caches: true           # HF_HOME, MEGADISTILL_CACHE, and writable caches of kernel libraries
    options: [--no-home]
