# Model-written tasks on which models are chosen. `Wording` in items.py describes the keys.
format:
  - request: "{question}\n\nOutput a JSON object that holds {subject} under the key \"datum\"."
    json_key: datum
  - request: "{question}\n\nBegin on the phrase \"Good news:\" and then state {subject}."
    patterns: ['\A\W*good news\W+\w']
    ignored: good news
  - request: "{question}\n\nArrange {subject} as a numbered list of two points."
    patterns: ['^1[.)] .*\w.*\n+2[.)] .*\w']
  - request: "{question}\n\nEnclose {subject} between <claim> and </claim>."
    patterns: ['<claim>\s*[^<\s][^<]*</claim>']
writing:
  - request: "Priya from accounting asks: {question}\n\nType up an email that greets Priya and tells her {subject}."
    patterns: ['\b(dear|hi|hello|hey),? priya\b']
  - request: "{question}\n\nImagine a scene between Omar and Lena, in which Lena reveals {subject}."
    patterns: ['^\W*omar\W*:', '^\W*lena\W*:']
  - request: "{question}\n\nScribble a reminder (\"Note to self\") about learning {subject} today."
    patterns: ['\bnote to self\b', '\b(I|my)\b']
  - request: "{question}\n\nAs a radio host, welcome your listeners and announce {subject}."
    patterns: ['\b(welcome|hello|good (morning|evening))\b', '\b(listeners?|everyone|folks|show|radio)\b']
follow_up:
  - earlier:
      - "We are playing trivia. Lead each reply with \"My guess:\". Which planet has the widest rings?"
      - "My guess: Saturn has the widest rings."
    request: "Next round. I need {subject}: {question}"
    patterns: ['\A\W*my guess\W+\w']
  - earlier:
      - "I go by Tobias. Keep this in mind for later: {question}"
      - "Will do, Tobias. Say when."
    request: "Go ahead. Call me by my name as you tell me {subject}."
    patterns: ['\btobias\b']
  - earlier:
      - "Close every reply with the word \"Over\". How many legs does a spider have?"
      - "A spider has eight legs. Over."
    request: "Copy that. Likewise, {subject}: {question}"
    patterns: ['\w\W+over\W*\Z']
  - earlier:
      - "Help me fill in my logbook. What do bees collect?"
      - "Logbook entry 1: Bees collect nectar."
    request: "Entry 2, in the same style, is {subject}: {question}"
    patterns: ['\bentry 2\W+\w']
    ignored: entry 2
tool:
  - request: "{question}\n\nPin {subject} to the board \"research\"."
    tool: {name: pin_to_board, description: Pins a text to a board., target: board, value: research}
  - request: "{question}\n\nFile {subject} in my folder \"inbox\"."
    tool: {name: file_in_folder, description: Files a text in a folder., target: folder, value: inbox}
