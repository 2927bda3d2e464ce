"""Opens the stored directories of earlier releases. Nothing else knows how their formats differ.

The three subpackages are layers of the library:

- `settings`, the lowest, has the format number, and translates stored settings and records in
  memory. A command that only reads a directory therefore writes nothing.
- `files`, below `launch`, has the numbered steps of `migration.migrate`, which runs under a
  directory's lock before anything else is written. It also reads data as the directory's work did.
- `directories`, just below `commands`, recognizes old work by comparing it with today's plans: the
  stages of campaigns and studies, shards, and the phases of the recipes.
"""
