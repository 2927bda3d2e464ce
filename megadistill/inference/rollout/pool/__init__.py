"""The trainer's side of the protocol: it sends prompts to the engines and fetches rollouts."""
