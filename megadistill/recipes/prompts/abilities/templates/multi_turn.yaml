# Model-written conversations whose last turn depends on earlier ones.
slots:
  detour: |
    How long do I boil an egg? // About seven minutes for a soft yolk, or ten for a firm one.
    Who composed The Four Seasons? // Antonio Vivaldi, around 1720.
    Sorry, someone was at the door. // No problem, I'm still here.
    Do penguins live in the Arctic? // No, almost all of them live in the Southern Hemisphere.
    ounces in a pound? // Sixteen.
    Got a cure for hiccups? // Try holding your breath or sipping cold water.
    What's a leap second? // An extra second that keeps clocks in step with Earth's rotation.
    Is it "fewer" or "less" emails? // Fewer, since you can count them.
  gap: [<detour>, <detour> // <detour2>]
  revise: [Shorter., Make it funnier., "More formal, please.", Now in Spanish., Give me two other options., "Can you expand on that?", Turn that into a rhyme.]
prompts:
  memory: |
    I'm <name>, a <job> from <city>. // Good to meet you! // <gap> // <Write a one-line bio for me.|Remind me what I do for work?|Do you still know who I am?>
    I parked on level <2..9>, bay <10..99>. // Noted. // <gap> // Heading back now. Where's the car?
    We adopted a <kitten|parrot|beagle> called <Miso|Biscuit|Ziggy|Pearl>. // Congratulations! // <gap> // What should go on our pet's name tag?
    I can't eat <dairy|gluten|eggs>. // Thanks for telling me. // <gap> // Pick a breakfast for me.
    My booking reference is <QT|HM><1000..9999>. // Got it. // <gap> // Read that reference back to me.
    <detour> // <detour2> // <Recap our chat so far.|What did I open with?>
    My <relative> is mad about <hobby>. // That's a fun pastime. // <gap> // So what do I get them for their birthday?
  revision: |
    Slogan for my <business>? // "Come for the service, stay for the smiles." // <revise>
    Text <name> that I'll be late. // "Hi <name>, running a bit behind. See you soon!" // <revise>
    I'm selling a used <product>. Write the listing. // For sale: <product>, lightly used and well cared for. // <Add that it's $<10..80>, pickup on <day>.|<revise>>
    Start a story set in <city>. // The last bus had gone when <name> noticed the envelope. // <Keep going.|Switch to first person.|<revise>>
    Python to total a list? // `sum(values)` // <Only the positive ones.|And in JavaScript?|Without the built-in?>
    Be concise. // Out-of-office message, please. // I'm away and will reply when I return. // Mention I'm back in <month> and that <name> is covering.
  reference: |
    Suggest some pastimes. // 1. <hobby>\n2. <hobby2>\n3. gardening // How would I get into the <first|second|last> one?
    Where should I go in <month>? // Consider <city> or <city2>. // <Which is cheaper?|What's the food like in the latter?|Been to both. Elsewhere?>
    Who discovered radium? // Marie and Pierre Curie. // <Where was she born?|What was it used for?|Are you sure?>
    I need an essay subject. // How about <topic>? // <Okay, outline it.|Why that?|I know nothing about it.>
    My wifi keeps dropping. // On every device, or just one? // <Only my phone.|All of them, mostly at night.>
    Currency of Japan? // The yen. // Sweden? // The krona. // <Peru|Thailand|Poland|India>?
    Quiz me. // Which gas makes up most of the air? // <oxygen|Nitrogen!|No clue>
  updates: |
    The party is on <day> at <5..8>. // Sounds good. // Scratch that, it's <day2>. // Okay, updated. // Draft the invitation.
    Packing list: <product>, <product2>, socks. // I have all three. // Swap the socks for <boots|a map>. // Done. // What's on it now?
    I have $<200..400> to spend. // What are you shopping for? // Just paid $<20..90> for a <product>. // Nice find. // Where does that leave my budget?
    For the rest of this chat, <keep to one sentence|use bullets|call me <name>|finish with an emoji>. // Will do, starting with your next question. // <question>
    <gap> // Different subject. <question>
    Tell me about Mercury. // It's the planet nearest the Sun. // No, I meant the <element|singer|Roman god>.
