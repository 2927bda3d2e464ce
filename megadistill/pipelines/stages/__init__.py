"""The stages that sample, fit, train and measure a pipeline's models."""
