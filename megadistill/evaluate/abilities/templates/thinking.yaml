# Model-written. The questions are easy, so that thoughts stay short. None asks for a thought.
templates:
  calculation:
    ask: ["What is <number> + <number2>?", "What is <count> times <number>?"]
    checks: &thinks {thinks: true}
    example: &example Here is the result.
  ordering:
    ask:
      - <name> is taller than <name2>, and <name2> is taller than <name3>. Who is the shortest?
      - <name> arrived after <name2> but before <name3>. Who arrived first?
    checks: *thinks
    example: *example
  knowledge:
    ask: [<question> Keep the answer short., "In a few words, what is <thing>?"]
    checks: *thinks
    example: *example
  story:
    ask:
      - <name> had <number> <goods> and gave away <count>. How many are left?
      - <name> leaves on <day> and returns <count> days later. Which day is that?
    checks: *thinks
    example: *example
  later_turn:
    history: [I have <number> <goods>., Noted.]
    ask: ["How many will I have if I get <count> more?", "Is that more than <number2>?"]
    checks: *thinks
    example: *example
  comparison:
    ask: ["Which is larger, <code> or <code2>?", "Is <code> even or odd?"]
    checks: *thinks
    example: *example
