# Model-written everyday prompts. Many have short answers, so that the fit sees answers end.
prompts:
  questions: <question>
  short: |
    Quick one: <question>
    <question> A line or two is plenty.
    Another word for <tired|brave|cheap|messy|eager>?
    Name a <river in Asia|root vegetable|Baroque composer|noble gas|flightless bird>.
    Which country is <city> in?
    Fix the grammar: <She don't like mondays|Me and him was late|Their going too the shop>.
    <Hello|Good evening|hey>, <how are you doing|got a minute|I'm <name>>
    Is this customer happy? "The <product> <fell apart on day two|does just what I hoped>."
    What's the <plural of cactus|past tense of seek|opposite of scarce|symbol for tin>?
  tasks: <task>
  personal: |
    I start as a <job> on <day> and I'm nervous.
    My <relative> is into <hobby>. What would make a nice present?
    I just moved to <city> and don't know anyone yet.
    <I can't focus lately|I keep waking at 4am|My back aches from sitting>. What might help?
    Thinking of quitting to open a <business>. Am I crazy?
    I lent my <relative> a <product> and never got it back. How do I bring it up?
    We have a test on <topic> tomorrow and I haven't started
    I finally <passed my driving test|paid off my loan|finished my thesis>!
