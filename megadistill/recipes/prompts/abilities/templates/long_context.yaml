# Model-written documents about made-up people and events. Each entry has a `key` of its own.
# `details` ask about one entry, so they use only slots that all `entries` of their document have.
slots:
  acknowledgment: ["I've read it. What would you like to know?", Got it. Ask away., "Thanks, I have the text."]
  place: <North|South|East|West|Old|New|Upper|Lower> <Ash|Stone|Mill|Fox|Salt|Elm|Raven|Oak|Wolf|Clay|Reed|Thorn|Swan><ford|bridge|field|haven|wick|mouth|dale|bury|gate|wood|ton>
  spot: [under the stairs, behind the piano, in the boathouse, on top of the wardrobe, beside the well, in a flour bin, at the ticket office, beneath a loose board, in the greenhouse]
  keepsake: <brass|silver|cracked|painted|tiny|wooden|heavy> <compass|locket|whistle|key|telescope|music box|thimble|mask>
  fault: [arrived with a part missing, smells of burnt plastic, is the wrong color, was billed twice, went to an old address, cracked on first use, came without instructions, is smaller than advertised]
  remedy: [a full refund, a replacement, a $<5..40> voucher, a free repair, a call from the manager]
  project: [repaint the hall, extend weekend hours, replace the boiler, hire a <job>, start a class in <hobby>, plant a hedge, host a lecture on <topic>, digitize the archive, fix the roof]
  scenery: |
    <Rain|Sleet|A fine dust> had been falling since <dawn|noon|the night before>, and the <streets|fields|docks> were nearly empty.
    Somewhere a <radio|violin|child> was repeating the same few notes.
    Nobody mentioned the <letter|debt|wedding>, though it was on everyone's mind.
    The air smelled of <woodsmoke|oranges|wet rope|fresh bread>.
    Supper was <soup|fried fish|cold pie> again, eaten <in silence|standing up|with much argument about <topic>>.
    An old <job> claimed that <winters|prices|manners> had been better once.
    By evening the <wind|crowd|tide> had turned, and <lamps came on one by one|the shutters were closed>.
    A <dog|goat|gull> watched from the wall and soon lost interest.
    The road climbed through <pines|vineyards|abandoned quarries> before dropping toward the water.
    It was the kind of day on which <nothing gets finished|every sound carries|strangers talk to each other>.
    The <church|station> clock was slow, but people had long since adjusted.
  remark: |
    The figures from <month3> are still being checked.
    Several people found the <old form|new schedule|signage> confusing.
    This came up last <year|quarter> too, without a clear outcome.
    <Staffing|Storage|Parking> remains tight, especially on <day3>s.
    The supplier has <apologized|yet to respond|promised an update>.
    A copy went to the <legal|finance|regional> team for reference.
    Feedback so far has been <warm|mixed|sparse>.
    Nothing further is needed unless circumstances change.
    Photographs were taken and added to the file.
documents:
  story:
    introduction: <Here's a chapter of my novel.|Our book club is reading this.>
    key: <person>
    entries: |
      <scenery> <key>, the <job>, hid a <keepsake> <spot> and told no one. <scenery2>\n
      "Look <spot>," whispered <key>, who had been a <job> for years. "I left the <keepsake> there." <scenery>\n
      <scenery> <scenery2> That was when a <job> named <key> slipped away to put the <keepsake> <spot>.\n
    details: ["What did <key> hide?", "Where should one search for <key>'s treasure?", "How does <key> earn a living?", Quote the sentence that mentions <key>.]
    overall: [Suggest a title and explain it., "How would you describe the mood?", Add a closing paragraph.]
  journal:
    introduction: <These pages are from my travel journal.|A walker kept the diary below.>
    key: <place>
    entries: |
      Reached <key> after <8..35> km. <scenery> Stayed with <name>, whose gate opens with <1000..9999>. <scenery2>\n
      <scenery> In <key> my host was <name>, who gave me the gate code, <1000..9999>. My feet felt all <8..35> km.\n
    details: ["Who was the host in <key>?", "Which digits open the gate in <key>?", "How long was the walk to <key>?"]
    overall: [Condense the trip into a postcard., "Where does the diary begin and end?", "Does it say what the bed in <key> cost?"]
  minutes:
    introduction: Minutes of the <place> residents' association
    key: <1..60>.<1..60>
    entries: |
      Motion <key>. <person> proposed to <project> for $<3..90>00. <remark> It was <approved|rejected|postponed>.\n
      Members <backed|voted down> motion <key>, a plan by <person> to <project>. <remark> The estimate was $<3..90>00. <remark2>\n
    details: ["What became of motion <key>?", "Who was behind motion <key>, and what was it for?", Find the cost of motion <key>.]
    overall: [I missed the meeting. Give me three highlights., "Did anyone suggest that we <project>?"]
  tickets:
    introduction: <Support history, exported this morning:|Use these case notes to help our agents.>
    key: <1000..9999>
    entries: |
      Case <key>: <person> wrote that the <product> <fault>. We offered <remedy>. <remark>
      Case <key>: A <product> sent to <city> <fault>. <remark> <person> accepted <remedy>.
    details: ["What went wrong in case <key>?", "How did we settle case <key>?", Draft a two-line follow-up to the customer in case <key>.]
    overall: ["Which complaints stand out?", List the cases involving a <product>.]
  emails:
    introduction: <This piled up in my inbox during my vacation.|Forwarding the whole thread.>
    key: <person>
    entries: |
      From: <key>\nCould we meet on <day> in room <100..499>? I'd like us to <project>. <remark>\n
      From: <key>\nHi all. <remark> I've reserved room <100..499> for <day> to discuss whether to <project>. Thanks!\n
    details: ["When and where does <key> want to meet?", "What is <key> after?", Write a quick yes to <key> that confirms the details.]
    overall: ["Who wants to see me on <day>?", "tl;dr?"]
  gazetteer:
    introduction: <Search results follow. Rely on them alone.|From a regional guidebook:>
    key: <place>
    entries: |
      ## <key>\nFounded in <1200..1890> by <person>, the town grew rich on <wool|tin|shipbuilding|cider|glass>. Its fair in <month> draws lovers of <hobby>.\n
      ## <key>\nVisitors come for the <castle|hot springs|covered market> and the <month> fair. <person> laid out the first streets in <1200..1890>, and little has changed since the <flood|railway closed|great fire>.\n
    details: ["How far back does <key> date?", "Who established <key>?", "I'd like to see the fair at <key>. When should I go?"]
    overall: [Pick two towns for a weekend and say why., "Is the mayor of <key> named anywhere?"]
  contract:
    introduction: <I've been asked to sign this agreement.|Terms of supply, as amended:>
    key: <1..60>.<1..60>
    entries: |
      Clause <key>. The <Buyer|Supplier|Carrier> shall <inspect|insure|collect> each <product> within <3..90> days, failing which a fee of $<2..50>0 applies.
      Clause <key>. Where a <product> <fault>, notice must reach the <city> office in <3..90> days. Liability is capped at $<2..50>0<, except in cases of negligence|, including taxes|>.
    details: [Put clause <key> in plain English., "What deadline does clause <key> set?", "Which sum appears in clause <key>?"]
    overall: ["What should I watch out for?", "What does it say about the <product>?"]
  records:
    introduction: <Our stock export, one JSON object per line:|The warehouse API returned this.>
    key: <A|K|R|T><100..999>
    entries: |
      {"sku": "<key>", "item": "<product>", "depot": "<city>", "units": <0..400>, "buyer": "<name>"}
    details: ["Units on hand for <key>? Number only.", "Which depot holds <key>?", Describe <key> in a sentence.]
    overall: ["What do we keep in <city>?", Turn the first three records into a table.]
  source:
    introduction: <I inherited this module.|Contents of jobs.py:>
    key: <load|sync|purge|export|check|merge|index>_<old|new|daily|failed|shared|local|pending|signed>_<orders|users|images|reports|invoices|events|tags|drafts|alerts>
    entries: |
      def <key>(client, limit=<5..900>):\n    # Maintained by <name>. <remark>\n    return client.<fetch|scan|poll>(region="<city>")[:limit]\n
      def <key>(rows, limit=<5..900>):\n    """Ask <name> before changing this."""\n    for row in rows[:limit]:\n        if row.<is_valid|expired|owner>:\n            yield row.<id|path|total>\n
    details: ["What's the default limit of `<key>`?", "Who looks after <key>?", Show `<key>` with type hints.]
    overall: ["How would you cut the duplication here?", Name the last function in the file.]
