"""The Python API: diagnoses, pipelines, fits and training runs. Import it from `megadistill`."""
