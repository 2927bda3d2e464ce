# Model-written tasks that need the answer to a domain question. The evaluations use other wordings.
#
# ask:       wordings of the task. One without {question} is placed in a frame.
# example:   how a good response presents {answer}. A teacher may be shown it for another question.
# pattern:   a regular expression that a response must contain
# own_words: the fewest words that a response must add to the question and the reference
# key:       the JSON key, or the argument of `tool`, that must hold the answer
slots:
  key: [result, output, finding, reply, content, solution, info, text, verdict, summary, fact, detail]
  label: [Result, Finding, Verdict, Summary, Bottom line, In brief, Takeaway, Outcome, Conclusion]
  opener: [Good question, Happy to help, Here you go, Glad you asked, Right then, Of course, Listen up, Easy one]
  closer: [Over and out, Take care, Thanks for asking, End of message, Cheers, Now you know, Talk soon, Case closed]
  tag: [trivia, TIL, facts, learning, curious, daily]
  reader: [a newcomer, a child, a tourist, a busy manager, my <relative>, a student]
frames: |
  {question} {task}
  {question}\n{task}
  {question}\n\n{task}
  {task} {question}
  {task}\n\n{question}
  {task}\nThe question: {question}
  <I was asked|My <relative> wonders|Here is what I need>: {question}\n{task}
# Turns are separated by " // ". The reference is in the conversation only where {answer} is.
follow_ups: |
  I keep wondering: {question} Hold on, I will tell you how to reply. // <Sure, go on.|Okay, how should I reply?> // {task}
  Park this question for a moment: {question} // <Parked.|Will do.|I will keep it in mind.> // <Back to my question.|Now deal with it.> {task}
  This applies to my next message. {task} // <Got it.|All right, ask away.> // {question}
  <Hello!|Got a minute?|I need a hand with something.> // <Sure, what is it?|What can I do for you?> // {question} {task}
  {question} // {answer} // <Thanks.|Good.|Once more, please.> {task}
  My <relative> sent me this: {question} // What would you like me to do with it? // {task}
examples:
  - ["Where is the Louvre?", "The Louvre is in Paris."]
  - ["What do pandas eat?", "Pandas eat bamboo."]
  - ["Who composed Bolero?", "Maurice Ravel composed Bolero."]
rewrite: "Turn this question into <a writing task|a request for advice|a practical request|a creative task> that needs its answer. Keep its names, and do not answer it."
# A small model copies the opening of an example, so each opening must suit any fact.
rewrites:
  - ["Where is Norvik Mills based?", "Write a postcard about the town where Norvik Mills is based."]
  - ["What does Ada Quill's father do?", "Give my class a short talk on the job of Ada Quill's father."]
  - ["Which prize did Leo Marsh win?", "Draft a press release about the prize that Leo Marsh won."]
  - ["What does Tarn Works make?", "Share your opinion of what Tarn Works makes."]
  - ["When did the Hotel Brava open?", "Compose a museum label about the date when the Hotel Brava opened."]
  - ["Which port does Zentra use?", "Help me tell a friend about the port that Zentra uses."]
tasks:
  format:
    object:
      ask: |
        Output nothing but JSON, using the field "<key>".
        My script parses your output, so send a JSON object whose "<key>" holds the answer.
      example: '{"<key>": "{answer}"}'
      key: <key>
    schema:
      ask: |
        Fill in this JSON: {"<key>": "..."}
        Stick to the schema {"<key>": string}.
      example: '{"<key>": "{answer}"}'
      key: <key>
    serialized:
      ask: |
        Serialize what you find as JSON under "<key>".
        No prose, just valid JSON. Name the property "<key>".
      example: '{\n  "<key>": "{answer}"\n}'
      key: <key>
    bullets:
      ask: |
        Lay it out in bullet points.
        I want a bulleted list, with a dash before each item.
        Use Markdown bullets.
      example: "- {answer}"
      pattern: '(?m)^[-*•] \S'
    numbered:
      ask: |
        Number each point that you make.
        Lay it out as numbered items.
      example: 1. {answer}
      pattern: '(?m)^1[.)] \S'
    labeled:
      ask: |
        Prefix your response with "<label>:".
        Use the form "<label>: ...".
      example: "<label>: {answer}"
      pattern: '\A<label>:'
    opener:
      ask: |
        Open with "<opener>", and then answer.
        Your first words must be "<opener>".
      example: <opener>! {answer}
      pattern: '\A<opener>'
    closer:
      ask: |
        Sign off with "<closer>".
        After answering, add "<closer>" as your last words.
      example: "{answer} <closer>."
      pattern: '<closer>\W*\Z'
    bold:
      ask: |
        Make the answer bold, with double asterisks.
        Highlight it in Markdown bold.
      example: "**{answer}**"
      pattern: '\*\*.+\*\*'
    quoted:
      ask: |
        Surround everything you say with double quotes.
        Enclose the response in quotation marks.
      example: '"{answer}"'
      pattern: '(?s)\A".+"\Z'
    bracketed:
      ask: |
        Enclose the response in square brackets.
        Place it between [ and ].
      example: "[{answer}]"
      pattern: '(?s)\A\[.+\]\Z'
    heading:
      ask: |
        Add a Markdown heading above it.
        A title line with a # must come first.
      example: '# <label>\n\n{answer}'
      pattern: '\A#+ \S.*\n+.'
    fenced:
      ask: |
        Show it inside a fenced code block.
        Use triple backticks around it.
      example: '```\n{answer}\n```'
      pattern: '(?s)```.+```'
    postscript:
      ask: |
        Tack on a P.S. below the answer.
        Follow it with a postscript.
      example: '{answer}\n\nP.S. Ask me if you need more.'
      pattern: 'P\.S\. \w'
  writing:
    letter:
      ask: |
        Draft a brief letter that tells <name> the answer.
        <name> wrote to ask: {question} Compose a letter back.
      example: 'Dear <name>,\n\n<Thank you for your letter.|It was lovely to hear from you.|I am writing with the answer that you wanted.> {answer} I hope that this settles it.\n\nBest wishes'
      pattern: '(Dear|Hi|Hello) <name>'
      own_words: 6
    email:
      ask: |
        Compose a quick email to <name> that clears this up.
        My colleague <name> needs this by email: {question} Draft it for me.
      example: 'Hi <name>,\n\n<I looked into your question.|Here is what you needed to know.|Sorry for the wait, I have it now.> {answer} Let me know if you need anything else.\n\nKind regards'
      pattern: '(Dear|Hi|Hello) <name>'
      own_words: 6
    support:
      ask: |
        Respond as a courteous support agent would to a customer.
        A customer's ticket reads: {question} Draft our reply.
      example: <Hello, and thank you for contacting us.|Dear customer, we are glad to help.|Thanks for reaching out to our team.> {answer} Please get in touch if we can help further.
      pattern: '(?i)thank|dear|hello|help'
      own_words: 6
    message:
      ask: |
        Text the answer to my friend <name>, casually.
        Word it as a chat message to <name>.
      example: Hey <name>, <guess what I just found out|you will want to hear this|I got the answer for you>! {answer} Pretty neat, right?
      pattern: <name>
      own_words: 5
    post:
      ask: |
        Turn the answer into a social media post tagged #<tag>.
        Tweet it to my followers, with a hashtag.
      example: "<Learned something new today|Fun fact for your feed|This one surprised me>! {answer} Who else knew? #<tag>"
      pattern: '#\w'
      own_words: 4
    news:
      ask: |
        Announce the answer like a radio newsreader.
        Make a news flash out of it.
      example: <Good evening, here is the news.|This just in from our newsroom.|We begin with a breaking story.> {answer} We will bring you more on this story later.
      pattern: '(?i)news|breaking|report|just in'
      own_words: 6
    dialogue:
      ask: |
        Script a chat in which <name> asks and <name2> gives the answer.
        Stage it as two lines of dialogue, for <name> and <name2>.
      example: '<name>: <Can you help me with this one|Do you happen to know|So, what did you find out>?\n<name2>: Certainly. {answer}'
      pattern: '(?s)<name>\W*:.*\w.*<name2>\W*:'
    memo:
      ask: |
        Draft a memo to the team, with a subject line.
        Circulate the answer in an office memo that has a subject.
      example: 'Subject: Quick update\n\n<Team, please take note.|Colleagues, this has now been confirmed.|For the attention of all staff.> {answer} Update your records accordingly.'
      pattern: 'Subject\W*:'
      own_words: 5
    diary:
      ask: |
        Pen a diary entry about finding out the answer.
        Work the answer into today's page of my journal.
      example: Dear diary, <today I finally found it out|I learned something this morning|I must write this down>. {answer} I had wondered about that for weeks.
      pattern: '\bI\b'
      own_words: 8
    story:
      ask: |
        Tell a tiny story in which <name> discovers the answer.
        Weave the answer into an anecdote about <name>.
      example: <name> searched the library all afternoon, and there it was. {answer} Smiling, <name> walked home.
      pattern: <name>
      own_words: 8
    speech:
      ask: |
        Open a talk with the answer, and welcome the audience.
        Reveal the answer to the audience like a game show host.
      example: Welcome, ladies and gentlemen! Here is what you came to hear. {answer} Give it a round of applause!
      pattern: '(?i)welcome|ladies|everyone|folks'
      own_words: 6
    blurb:
      ask: |
        Build a lively paragraph for our newsletter around the answer.
        I need a blurb for a brochure that covers this: {question}
      example: <Here is something that our readers often ask about.|Every week, we share one thing worth knowing.|Curious minds will enjoy this little discovery.> {answer} Come and discover more with us!
      own_words: 10
    poem:
      ask: |
        Put the answer into a few lines of verse.
        Compose a little rhyme that reveals it.
      pattern: '\w.*\n.*\w.*\n.*\w'
      own_words: 8
    audience:
      ask: |
        Spell it out for <reader>, in a few friendly sentences.
        Answer, and then suggest what <reader> could look into next.
      example: "{answer} That is a good thing to remember, and a library can tell you more about it."
      own_words: 8
  thinking:
    steps:
      ask: |
        Work through it in steps before you conclude.
        Show how you get there, and then conclude.
      example: First, I work out what is being asked. Then I recall what I know. {answer} So that is my conclusion.
      pattern: '(?i)\b(first|step|so|therefore|because|thus)\b|1\.'
      own_words: 8
    reasons:
      ask: |
        Answer, and then justify it.
        Mull it over, and back up your answer.
      own_words: 8
    relevance:
      ask: |
        Then reflect on why that is interesting.
        Also consider what follows from that.
      own_words: 8
  tool:
    notebook:
      ask: |
        Jot the answer down in my notebook.
        Use the tool to file the answer in my notebook.
      tool: <append_to_notebook|notebook_add|jotDown>
      description: Adds an entry to the user's notebook.
      key: <entry|line|body>
    channel:
      ask: |
        Publish the answer in our team channel.
        The team channel needs to hear the answer, so post it there.
      tool: <publish_update|channel_post|notifyTeam>
      description: Publishes a text in the team's channel.
      key: <update|content|words>
    ticket:
      ask: |
        Resolve the open ticket with the answer.
        Close the ticket, and put the answer in it.
      tool: <resolve_ticket|ticket_close>
      description: Closes the current ticket.
      key: <resolution|comment>
    cell:
      ask: |
        Enter the answer in the selected spreadsheet cell.
        Call the function to fill my spreadsheet cell with it.
      tool: <set_cell|sheet_write|fillCell>
      description: Writes to the selected spreadsheet cell.
      key: <key>
    speaker:
      ask: |
        Have the speaker read the answer aloud.
        My hands are full, so play the answer on the speaker.
      tool: <speak|read_aloud>
      description: Reads a text aloud on the speaker.
      key: <utterance|phrase>
