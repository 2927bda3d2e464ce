"""Mixed prompts, which need a domain answer inside an ordinary task, and their checks."""
