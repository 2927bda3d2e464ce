"""Images in prompts, from a row's file to the token IDs that stand for it.

1. `store` keeps each image under its hash, and a marker with that hash takes its place in the text.
2. `processing` replaces the marker with the tokens that a model's processor would write.
3. `token_ids` writes the hash into the IDs of those tokens, from which the trainer and the engines
   find the image again.

Whatever compares or hashes text or token IDs, such as the held-out split, prefix sharing and every
cache, therefore tells images apart without knowing about them.
"""
