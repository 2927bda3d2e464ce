"""The four recipes: `recover`, `specialize`, `fit` and `diagnose`."""
