"""TextArena's GuessTheNumber (MIT license) as an environment."""

import textarena

TURNS = 6


class GuessTheNumber:
    """Find a number from 1 to 20 in six guesses. Only a win is rewarded."""

    def reset(self, game: int, **row: object) -> str:
        """Start the game with this seed, and return its rules."""
        self._game = textarena.make("GuessTheNumber-v0-raw", max_turns=TURNS)
        self._game.reset(num_players=1, seed=game)
        return f"\n{self._news()}"

    def step(self, text: str) -> str | None:
        """Play a move, and return the game's reply unless the game is over."""
        is_over, _ = self._game.step(text)
        return None if is_over else self._news()

    def get_reward(self) -> float:
        """Return 1 if the number was guessed."""
        return float(self._game.game_number in self._game.guessed_numbers)

    def _news(self) -> str:
        _, messages = self._game.get_observation()
        return "\n".join(text for sender, text, _ in messages if sender == textarena.GAME_ID)
