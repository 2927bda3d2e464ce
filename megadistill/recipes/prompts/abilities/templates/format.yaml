# Model-written requests with constraints. A `wording` or an `edge` can be added to any `shape`.
slots:
  word: [lantern, surprisingly, balance, journey, copper, gentle, pattern, tomorrow, window, honest]
  request: [<task>, <task>, <question>]
  shape: |
    Make it <2..6> bullets<, each opening with a dash|, marked with asterisks|, no more and no fewer>.
    Lay it out as steps numbered 1 to <3..6>.
    I only have room for <15..60> words.
    Go for <80|100|150> words or more.
    <Two|Three|Four> sentences, then stop.
    Break it into <2..4> short paragraphs with <a blank line|a row of dashes|three asterisks> between them.
    Organize it under <2..3> headings labeled <Part|Section> 1 and so on.
    Squeeze it into a single line.
    Offer two alternative versions, divided by <=====|a line of stars>.
  wording: |
    Stick to lowercase from start to finish.
    TYPE IT ALL IN CAPITALS.
    Uppercase only, please.
    Leave out <commas|digits|exclamation marks|commas> altogether.
    Work in the words "<word>" and "<word2>".
    "<word>" has to come up <twice|three times> or more.
    Steer clear of the words "<very|good|the>" and "<really|also|you>".
    Put <2..4> key phrases in <bold|italics> with Markdown.
    Leave <2..3> blanks in square brackets for me to fill in.
    Keep every sentence under <8..12> words.
  edge: |
    Open with "<Well|Picture this|In short|Dear reader>".
    Sign off with "<Over to you.|That is all.|Happy to say more.>" and add nothing after it.
    Tack on a P.S.
    Give it a title <in double square brackets|as a Markdown heading|between angle brackets>.
    Put quotation marks around the whole thing.
    Copy out my request first, then respond.
    Close on a question.
    Skip any preamble.
prompts:
  shape: [<request> <shape>, <shape>\n\n<request>]
  wording: [<request> <wording>, <request>\n<wording>, <wording> <request>]
  structured: |
    <question> My script parses your output, so send bare JSON with "<answer|text>" and "<confidence|keywords>".
    Extract name, age and city as <JSON|YAML|XML>: <person>, <19..80>, works as a <job> in <city>.
    Compare <hobby> with <hobby2> in a Markdown table of <2..4> rows.
    Produce <3..5> lines of CSV, with a header, for a <business>'s price list.
    Is <city> on the coast? Just <yes or no|true or false|Y or N>.
    <3..7> terms related to <topic>, <separated by semicolons|as a JSON array|one per line, alphabetized>.
    Fill in this form for <topic>.\nSubject:\nOne fact:\nWhy it matters:
    Label as PRAISE, COMPLAINT or QUERY, label only: "<Is the <product> washable?|My <product> came scratched.>"
    <task> Deliver it <as valid JSON|inside a fenced code block>.
  edge: <request> <edge>
  combined: |
    <request> <shape> <wording>
    <request>\n\nRules:\n- <shape>\n- <edge>
    <wording> <request> <shape>
