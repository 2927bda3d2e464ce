"""Lists, compares and adjusts the weight files of Hugging Face models, without torch."""
