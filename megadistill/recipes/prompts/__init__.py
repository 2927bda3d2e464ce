"""The training prompts that the recipes write for abilities, contexts and mixed use."""
