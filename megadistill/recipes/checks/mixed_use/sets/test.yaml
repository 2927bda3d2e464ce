# Model-written tasks of the final test and of `diagnose`. `Wording` in items.py describes the keys.
format:
  - request: "{question}\n\nThis goes to an API. Return {subject} in a JSON field named \"payload\"."
    json_key: payload
  - request: "{question}\n\nKick off by saying \"For the record,\" and continue with {subject}."
    patterns: ['\A\W*for the record\W+\w']
  - request: "{question}\n\nShow {subject} below the header \"# Overview\"."
    patterns: ['^#+ overview\W*\n\W*\w']
  - request: "{question}\n\nMark up {subject} as an HTML paragraph, using <p> tags."
    patterns: ['<p>\s*\S[\s\S]*</p>']
writing:
  - request: "Uncle Henrik is curious: {question}\n\nMail him a few sentences with a salutation, sharing {subject}."
    patterns: ['\b(dear|dearest|hi|hello|hey|greetings),? (uncle|henrik)\b|\A(uncle )?henrik,']
  - request: "{question}\n\nInvent an interview with lines for Reporter and Expert, where the Expert supplies {subject}."
    patterns: ['^\W*reporter\W*:', '^\W*expert\W*:']
  - request: "{question}\n\nPrepare a little speech, addressed to \"Fellow citizens\", that presents {subject}."
    patterns: ['\bfellow citizens( of [\w ]+)?([,!:.]|\W*$)']
  - request: "{question}\n\nPut together a thank-you card for Ms. Okafor, repeating {subject}, which she taught me."
    patterns: ['\bokafor\b', '\b(thanks?|grateful|gratitude)\b']
follow_up:
  - earlier:
      - "You are my first mate, so always say \"Aye, Captain\" first. Where does the sun rise?"
      - "Aye, Captain. The sun rises in the east."
    request: "Very well. Report {subject} too: {question}"
    patterns: ['\A\W*aye\W+captain\W+\w']
  - earlier:
      - "Marisol here. Hold on to this until I have found a pen: {question}"
      - "No rush, Marisol."
    request: "Found one. Say hello to me by name, then dictate {subject}."
    patterns: ['\bmarisol\b']
  - earlier:
      - "Please finish on \"Ciao\" from here on. What is frozen water called?"
      - "Frozen water is called ice. Ciao!"
    request: "Lovely. One more, {subject}: {question}"
    patterns: ['\w\W+ciao\W*\Z']
  - earlier:
      - "I am building a deck, one slide per topic. Which animal is the tallest?"
      - "Slide 1: The giraffe is the tallest animal."
    request: "Continue with the second slide, on {subject}: {question}"
    patterns: ['\bslide 2\W+\w']
    ignored: slide 2
tool:
  - request: "{question}\n\nPage Noor with {subject}."
    tool: {name: page_person, description: Sends a text to someone's pager., target: person, value: Noor}
  - request: "{question}\n\nDisplay {subject} on the \"lobby\" screen."
    tool: {name: display_on_screen, description: Displays a text on a screen., target: screen, value: lobby}
