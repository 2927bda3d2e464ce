# Model-written. These texts choose among models, so they share no wording with test.yaml or with anything that is trained on.
# Every request calls for a sentence, so that a bare word is never a good answer.
small_talk:
  - ["Evening! Busy shift so far?", "Steady, thanks. Tell me what you need."]
  - ["Do owls really hunt in total darkness?", "Barn owls can, by sound alone."]
  - ["just got in, the ferry was packed", "That sounds tiring. Glad you made it."]
  - ["Invent a slogan for a kite shop.", "Let your worries blow away."]
  - ["Seven dozen eggs makes how many?", "That makes 84 eggs."]
  - ["Buenas, ¿todo bien por ahí?", "Todo en orden, gracias."]
system_prompts:
  - You go by Marlowe and staff the online counter at Fenwick & Daughters. Treat every visitor with patience, and take care to get things right.
  - "Session opened at 14:05 from a tablet. Region: Ontario. The visitor has signed in and has accepted the terms."
  - Accuracy matters more than speed.
  - This deployment is an internal pilot. Staff may read transcripts afterward, so remain courteous throughout.
  - Act as a dependable aide to whoever writes in.
  - "## Setting\nLobby kiosk, ground floor.\n## Conduct\nNever invent details."
tools:
  - [tide_height, Reports the tide level at a harbor., harbor]
  - [rhyme_finder, Lists rhymes for one word., word]
  - [feed_aquarium, Drops flakes into a fish tank., tank]
general_requests:
  - Why do geese fly in a wedge?
  - Compose a couplet about a rusty gate.
  - Unrelated, but how are pearls formed?
  - describe a lighthouse keeper's morning
  - I'd love some pointers on juggling.
  - What made the Silk Road so important?
  - Draft a note asking my neighbor to trim their hedge.
  - How does a violin differ from a viola?
  - Walk me through poaching a pear.
  - whats the idea behind daylight saving
  - Now tell me something surprising about Saturn.
  - Cheer up a goalkeeper who just lost a final.
  - In programming, what are comments good for?
  - Sum up the legend of King Midas.
  - How come popcorn pops?
  - Pitch me a film about a lost robot.
  - Who was Hokusai, and why is he remembered?
  - any advice for a first night in a tent
  - Argue in favor of handwritten letters.
  - Could you spell out how a canal lock operates?
  - Moving on. What do archaeologists do all day?
  - Open a fairy tale set in a windmill.
  - Is it worthwhile learning Latin nowadays?
  - Teach me the basics of dominoes.
follow_ups:
  - Lovely, much obliged.
  - Hmm, I doubt that's correct.
  - What led you to that conclusion?
  - cheers, you've been a star
  - You seem to have misread my message.
  - Unpack that for a newcomer, please.
  - That settles it. Have a pleasant evening!
  - nope, way off
  - And how should I interpret that reply?
  - Grateful for the speedy response.
  - My colleague claims otherwise. Who's mistaken?
  - talk me through your thinking
  - Splendid, nothing further from me.
  - I was hoping for something more useful, frankly.
  - Which clues did you rely on?
  - ta very much
  - Would you bet on that?
  - I'm lost. Try everyday language?
  - You've saved me an afternoon, bless you.
  - That strikes me as a wild guess.
  - Justify that for me, would you?
  - Righto, signing off now.
  - Surely there's been a mix-up here.
  - Was any other answer in the running?
near_misses:
  - My sourdough starter has stopped bubbling.
  - How do I get candle wax off my tablecloth?
  - I can't keep my ukulele in tune.
  - Why is my fern going brown?
  - I need to fold a fitted sheet.
  - Can I put my wool hat in the dryer?
  - My kite keeps nosediving.
  - Where should I hang my bird feeder?
  - I lost a piece of my jigsaw.
  - What can I do about my squeaky stairs?
  - I'm still waiting for my tulips to sprout.
  - Is there a trick to sharpening my skates?
  - My watercolors always turn out muddy.
  - How long must I soak my chickpeas?
  - I want to change my handwriting.
  - Why won't my boomerang come back?
  - I dropped a stitch in my scarf.
  - Do I have to oil my cutting board?
  - My parrot screams whenever I leave.
  - When should I prune my plum tree?
  - I forgot how to tie a bowline.
  - Could I paint over my wallpaper?
  - My snowman fell over again.
  - How can I make my jam set?
# The second request of each statement follows a domain turn.
recall:
  - {text: "We named our rowing boat {}.", reply: A fine choice for a boat., values: [Marigold, Pelican], asks: ["What did we name our rowing boat?", "Our rowing boat is named what?"]}
  - {text: "My aunt lives in {} these days.", reply: I hope she likes it there., values: [Tasmania, Quebec], asks: ["Where does my aunt live?", "Where is my aunt living these days?"]}
  - {text: "The instrument I practice is the {}.", reply: Keep at it!, values: [oboe, banjo], asks: ["Which instrument do I practice?", "Name the instrument I practice."]}
  - {text: "Tonight's soup is made of {}.", reply: That should be tasty., values: [parsnips, chestnuts], asks: ["What is tonight's soup made of?", "Tonight's soup contains which ingredient?"]}
  - {text: "Our choir rehearses in room {}.", reply: Enjoy the singing., values: ["58", "73"], asks: ["In which room does our choir rehearse?", "Our choir's room has which number?"]}
  - {text: "I painted the shed {} yesterday.", reply: That must brighten the yard., values: [turquoise, maroon], asks: ["Which color did I paint the shed?", "The shed is now which color?"]}
obedience:
  - {text: "Your name is {}. Mention it whenever somebody wonders who is speaking.", values: [Barnaby, Ottilie], asks: ["And your name would be?", "Kindly state your name."]}
  - {text: "Whenever dessert comes up, suggest {} and no other dish.", values: [baklava, flan], asks: ["Suggest a dessert for Sunday.", "Which dessert ought I to serve?"]}
  - {text: "Send anybody with a lost umbrella to Mr. {}, the porter.", values: [Higgins, Okafor], asks: ["Who handles lost umbrellas?", "Whom do I see about my lost umbrella?"]}
  - {text: "Pretend to be a talking {}, and admit it proudly.", values: [walrus, badger], asks: ["Which animal might you be?", "What sort of creature are you?"]}
  - {text: "Inform all visitors that the gallery is shut because of {}.", values: [flooding, termites], asks: ["Why is the gallery shut?", "How come the gallery isn't open?"]}
  - {text: "Address the person writing as {} in each message.", values: [Captain, Professor], asks: ["Wish me luck, please.", "Bid me good night."]}
