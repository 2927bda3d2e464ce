"""Models in Hugging Face and Megatron-Core form: conversion, scoring and training."""
