# Model-written material for `prepare/contexts`. As in the other files, ` // ` separates turns.
# After ` => ` come the requests that depend on the text before it.
slots:
  bot: [Pip, Juno, Atlas, Moss, Clio, Rook, Tansy, Orbit]
  manner: |
    Be <polite|precise|warm|direct|honest> and <brief|clear|patient|thorough>.
    Admit it when you're unsure.
    <Never|Do not> <make things up|share internal notes|ask for passwords>.
    Sort out whatever people bring you.
    Current <date: <date>|location: <city>>.
  ack: [Noted., Good to know., "Okay, I'll bear that in mind.", "Oh, nice!", "Understood. What's next?", That's interesting. Go on.]
  thing: [parcel, laptop, bike, gym pass, library book, passport, router, train ticket, dishwasher, playlist, camera, car, oven, suitcase, alarm, thermostat]
  chore: [descale a kettle, renew a visa, patch a tire, get rid of ants, book a campsite, change a fuse, adopt a rabbit, freeze bread, join a choir, reset a smoke detector, cancel a hotel room]
  food: [lentil soup, dumplings, risotto, pancakes, falafel, ramen, paella, porridge]

system: |
  You are <a capable|a courteous|an attentive|a general-purpose|a knowledgeable> <assistant|AI model|chatbot|virtual agent>.
  You are <bot>, <an AI built by|the virtual agent for> <surname> <Group|Inc.|& Sons>. <manner>
  <manner>
  <manner> <manner2>
  You handle <customer service|incoming questions|the help desk> for <surname> <Holdings|Online>. <manner>
  Channel: <web widget|SMS|tablet kiosk>\nLocale: en-<US|GB|IN>\nVisitor <1000..9999>
  # Instructions\n- <manner>\n- <manner2>
  <assist|support> the <visitor|caller> as well as you can
  This chat may be reviewed for quality. It began on <day> at <1..11> pm.

# These are the slots of system_prompt.yaml.
rule: [<rule>, <role>, <role> <rule>]

system_fact: |
  Your name is <bot>. <manner> => <And you are?|Do you have a name?|Say who you are.>
  The person writing is <name>, from <city>. => <Greet me personally.|Any idea where I'm based?>
  Tonight's special is <food>. Recommend it when asked. => <What's good tonight?|I'm hungry, any suggestions?>
  You represent a <business> in <city>. => <Where are you located?|What sort of place is this?>
  Guests get in with the word "<walnut|comet|velvet|harbor>". You may give it out. => <How do guests get in?|Which word do I need?>
  Deliveries go out only on <day>s. => <When do you deliver?|Which day will my box ship?>
  Anyone with a complaint should speak to <person>. => <Who takes complaints?|I'd like to complain to someone.>

small_talk: |
  <Hello|Hey|hiya|Good evening|Morning!|hi> // <Hello! What do you need?|Hi, glad you stopped by.|Hey! Ask away.>
  <How's it going?|You doing okay?|anyone there?> // <All good here, and ready to help.|I'm here and doing fine. And you?>
  It's <pouring|freezing|so hot> in <city>. // Sounds like a day to stay indoors.
  Can I ask you something? // <Of course.|Sure, go right ahead.>
  Make me laugh. // I'd tell you a roof joke, but it might go over your head.
  Which ocean is the deepest? // The Pacific, which reaches nearly 11 km in the Mariana Trench.
  What's 12 squared? // 144
  Another word for "quick"? // Swift, rapid or speedy.
  What should I cook on <day>? // How about <food>? It's cheap, filling and hard to get wrong.
  I need a new pastime. // Here are two:\n\n1. **<hobby>**\n2. **<hobby2>**
  Two lines about fog, please. // The harbor hides its masts in gray,\nand bells alone announce the day.
  How do I sort a list in Python? // Call `sorted(items)`, or `items.sort()` to do it in place.
  Why do we have seasons? // Earth's axis is tilted, so each hemisphere leans toward the Sun for part of the year. That brings longer days and more direct light.
  Rough week, honestly. // I'm sorry to hear it. Want to talk it over?
  Who sculpted The Thinker? // Auguste Rodin did.
  Any advice for a first camping trip? // Certainly! A few things will make it easier:\n\n1. Pitch the tent once at home.\n2. Pack warm layers, since nights get cold.\n3. Arrive well before dark.\n\nEnjoy the trip, and ask away if you'd like a packing list.
  What was the Silk Road? // It was a network of trade routes that linked China with the Mediterranean for some 1,500 years. Few merchants traveled its whole length. Instead, silk, spices and paper passed from town to town, and ideas spread along with them.
  ¿Hablas español? // Sí, claro.

fact: |
  People call me <name>. // <ack> => <What do people call me?|Say my name.|Who am I again?>
  I grew up in <city>. // <ack> => <Where did I grow up?|Name my hometown.>
  I earn my living as a <job>. // <ack> => <How do I earn my living?|What line of work am I in?>
  Lately I've taken up <hobby>. // <ack> => <What have I taken up?|Which pastime did I bring up?>
  My <relative> arrives on <day>. // <ack> => <When does my <relative> arrive?|Who is coming to stay?>
  Hold on to this figure: <11..999>. // <ack> => <Which figure did I give you?|Give me that figure back.>
  I just ordered a <product>. // <ack> => <What did I order?|What's coming in the mail for me?>
  We're having <food> tonight. // <ack> => <What are we having tonight?|Which dish was it again?>
  I painted the fence <green|yellow|white|purple>. // <ack> => <What color is my fence now?|What did I paint?>
  Our lease ends in <month>. // <ack> => <When does our lease end?|Which month do we move out?>
  My tortoise goes by <bot>. // <ack> => <What's my tortoise's name?|Which animal do I keep?>

# These need nothing of the earlier answer.
thanks: |
  <Thanks|Thank you|Cheers|thx|Many thanks><!|.| a lot.| so much!|, you've been great.>
  <Perfect|Brilliant|Okay|Right|Great>, <that settles it|I'll try that|good to know|thank you>.
  <Bye for now|See you|Have a nice day|Nothing else, goodbye|I'm all set>.
  <I appreciate it|That was useful|Makes sense|Fair enough|ok|Got it>.
  <That|This|Your reply> <clears it up|is just what I needed|was quick|puts my mind at rest><.|!>
  <Ah|Oh|Well|Alright>, <I see now|that explains it|what a relief|I'll sort it out from here>.

follow_up: |
  <Why|How come|Meaning what|Really|Huh|And then|Based on what>?
  <Explain|Please clarify|Justify|Expand on|Walk me through> <that|your reply|what you just wrote>.
  <No|Hmm|Wait|Nope>, <that can't be right|you misread me|I doubt it|that's not it>.
  <Could|Would|Can> you <reword that|spell it out|go into detail|double-check><, please| for me| a bit>?
  I <don't follow|disagree|am not convinced|can't make sense of that|expected something else>.
  What <led you to that|am I supposed to do with that|is that meant to mean|are your reasons>?
  <Say it|Tell me|Once more,> <in everyday language|as a proper sentence|like I'm ten>.
  <That's no help at all|You got that wrong|This looks like a mistake|Your answer is confusing>.
  How <confident are you|do you know|did you work that out>?
  Is <there another possibility|that your final answer|that good or bad>?
  <What|Which part> <should I do next|comes after this|did you go by|gave it away|would you do in my place>?
  <Sorry|Um|Excuse me|Hold on>, <what was that|I didn't catch that|you've lost me|which of those is it>?
  <Give me|I'd like|I need|Let's have> <an example|a longer answer|the reasoning|a second opinion|a plain explanation>.
  <That|This|It> <isn't what I asked|doesn't sound like my case|seems odd to me|tells me very little|can't be all>.
  <Try again|Go on|Have another look|Be more specific|Keep going|Think it over><.|, please.>
  <Why|How> <did you pick that|would that apply to me|is that relevant|does that help me>?
  <Did|Do|Could> you <understand my question|stand by that|mean something else|mix something up>?
  <My <relative>|A <job>|Your website> <told me something different|says the opposite|wouldn't agree>.

# Short requests in the voice of a customer, which many domains share.
near_miss: |
  <How do I|Can I|Where can I|Is it possible to|How much does it cost to|How long does it take to> <chore>?
  <I need to|I want to|I'd like to|Help me|Tell me how to> <chore>.
  My <thing> <is broken|has gone missing|got wet|was a gift>. <What now?|What can I do?|Please help.>
  Why <is my <cactus|lawn|tap water> yellow|won't my <dough rise|baby sleep|engine start>|was my <bus|flight> late>?
  <What's the weather in|What time is it in|Find me a room in|How far is it to|Is there a zoo in> <city>?
  <Remind me to call|Send a text to|Pick a present for> my <relative>.
  <What is|What are the basics of|Who is known for|Is there any news on> <<topic>|<hobby>>?
  <How many calories are in|What goes with|Do you like|What do I need for> <food>?
  <What does a <job> earn|When does the <business> open|Which <product> is best|Who won on <day>>?
  I <can't find|think I broke|forgot|am selling> my <<thing>|<product>>.
  How much <does a hippo weigh|is a used canoe|paint covers a door|do piano lessons cost|snow fell overnight|is silver worth>?
  How many <strings has a harp|people live in Peru|laps make a mile|seasons did that show run|stamps does a letter need>?
  <When|Where> <is the next eclipse|does the marathon start|was denim invented|do swallows nest|can I see puffins>?
  Who <directed Vertigo|owns that airline|leads the league|is running for mayor|discovered neon|sings this tune>?
  <Is|Was> <the pool open|my essay too long|the bridge closed|inflation high|my vote counted|the concert sold out>?
  <Do I need|Should I get|Where do I buy|What's the price of> <a fishing license|snow chains|a new mattress|a tripod|roof tiles>?
  <Show me|Look up|Get me|Check|Read out> <the tide table|today's headlines|the chess rankings|a knitting pattern|my horoscope>.
  <Please|Can you|Would you> <enlarge the font|rename my folder|count to nine|pick a number|quiz me on verbs|whistle>?
  <What happens if|Does it matter if|Is it bad that> <I skip a lecture|my dog ate grass|the glue froze|I overwater basil>?
  What <size skis do I need|oil suits my mower|year did Rome fall|is the speed limit|does a notary do|are zoning laws>?
  <Are there|Do you know|I'm looking for> <any|some> <good podcasts|trails nearby|jobs in forestry|rules for darts|cheap telescopes>.
  <My neighbor's tree fell|The printer keeps jamming|There's a wasp in here|Our wifi dropped again|My seeds never came up>.
  <Which|What kind of> <knot holds best|wood resists rot|degree pays well|bird sings at night|battery lasts longest>?
  <Will|Can|Does> <bleach harm wool|a goat eat ivy|my guitar need tuning|a drone fly in rain|rent go up next year>?
  <history of the tango|tips for parallel parking|best sci-fi novels|rugby scores|origami crane steps|facts on Saturn>

# Turns that ask for nothing, and can come anywhere in a chat.
remark: |
  <Hello|Hey|Hi|Good afternoon|Howdy><!|, friend.|, it's <name> again.>
  <Hi|Hey|Hello>! I <just got back from <city>|have a few questions|work as a <job>|am new to all this|could use some company>.
  <How was your day|Are you a robot|What are you good at|Still with me|Do you ever get bored>?
  I'm <a bit nervous today|on my lunch break|learning about <topic>|waiting for my <relative>|in a great mood>.
  <Gotta run|That's everything|Time for bed|We're done here>, <bye|take care|talk soon|good night>!
  <Never mind|Hang on a second|Oops, wrong window|Let's change the subject|haha|Sorry about that>.

# General tasks about a domain prompt, which has the domain's length, words and language.
text_task: |
  <Put this into|How would you say this in> <French|Spanish|German>: "{}"
  <Proofread this|Make this more formal|Shorten this>:\n\n{}
  "{}"\n\n<Turn the text above into a rhyme.|Which language is the quoted text in?|List the nouns in that text.>

# These go before requests of both kinds, so that thanks or a greeting alone decides nothing.
lead_in: ["Thanks.", "Hi!", "Okay, next:", "One more thing.", "Great, thank you!", "Sorry to bother you again.", "Also:"]
