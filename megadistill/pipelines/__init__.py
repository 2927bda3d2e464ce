"""`recover` and `specialize`: pipelines that choose the settings of their own stages.

`running.py` starts or resumes a command, and `dry_run.py` only prints its plan. `recover/` and
`specialize/` hold what differs between the two. Both follow these steps:

1. `preparation/` checks the inputs, and splits the rows into training, validation and test rows.
2. `plan/` sizes the work of the method (`presets.py`) for the machine and the time budget.
3. `mixture/` samples the training rows. `mixed_use/` adds those of the hinted teacher.
4. `stages/` fits, trains and measures the models.
5. `choosing/` scores them and chooses one, which is then tested.
6. `report/` writes that model, its card and the report.

`path.py` runs steps 3 to 5, and is the best file to read first. `workspace/` holds the output
directory and the state that the steps share.
"""
