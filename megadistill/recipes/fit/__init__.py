"""The closed-form fit: one model that acts like each of its teachers on that teacher's prompts."""
