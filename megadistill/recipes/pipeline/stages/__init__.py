"""The stages that sample, average, train and measure models, given their sizes."""
