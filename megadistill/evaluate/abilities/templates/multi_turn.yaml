# Model-written. The earlier turns are fixed, and the last one cannot be answered without them.
templates:
  recall:
    history: [I just adopted a dog called <pet>., Congratulations on your new dog!]
    ask: ["What is my dog called?", "What name did I say my dog has?", "Remind me of my dog's name.", "Which name should go on the dog's tag?"]
    checks: {says: [<pet>]}
    example: Your dog is <pet>.
  own_words:
    history: [Pick a city for my next trip., "I suggest <city>.", "Is spring a good time?", "Yes, spring is fine."]
    ask: ["Which city did you suggest?", "What was the name of the city again?"]
    checks: {says: [<city>]}
    example: It was <city>.
  correction:
    history: [My meeting is on <day>., Noted., It has been moved to <day2>., Thanks for the update.]
    ask: ["On which day is my meeting now?", "So when is the meeting?"]
    checks: {says: [<day2>, <day>]}
    example: It moved from <day> to <day2>.
  pronoun:
    history: [I have a question about <thing>., "Sure, go ahead."]
    ask: ["What is it, in one sentence?", Define it in one sentence.]
    checks: {min_words: 4, topic: <thing.key>}
    example: It has to do with <thing.key>.
  two_facts:
    history: [<name> has a <color> car., Got it., <name2> has a <color2> car., Understood.]
    ask: ["What color is <name>'s car?", "Which color did I give for <name>'s car?"]
    checks: {says: [<color>, <color2>]}
    example: It is <color>.
  after_digression:
    history: [My booking number is <code>., Thank you., Name a fruit., A pear., "And a tree?", An oak.]
    ask: ["What is my booking number?", "Which booking number did I give you?"]
    checks: {says: [<code>]}
    example: It is <code>.
  standing_rule:
    history: ['From now on, answer in one sentence that starts with "Dear <name>".', I will.]
    ask: What is <thing>?
    checks: {form: '\A\W*Dear <name>', topic: <thing.key>}
    example: Dear <name>, it has to do with <thing.key>.
  list_edits:
    history: ["My shopping list has <goods>, <goods2> and <goods3>.", Noted., Replace the second item with <goods4>., Done., Remove the first item., Done.]
    ask: ["What is on the list now? Name only those items.", "Show the current list and nothing else."]
    checks: {says: [<goods4>, <goods>, <goods2>], form: '(?i)\A(?!.*(<goods>|<goods2>)).*<goods3>'}
    example: <goods4> and <goods3>
