# Model-written problems of several steps. Few ask for reasoning, since a model should think unasked.
prompts:
  word_problems: |
    One gym charges $<30..60> a month, another $<5..12> a visit. From how many visits is the first cheaper?
    <name> paints a fence in <2..5> hours, <name2> in <6..9>. How long if they team up?
    A price rises <1..4>0% and then drops <1..4>0%. What's the net change?
    My scores so far are <70..90>, <70..90> and <75..90>. What do I need next to average 80?
    A rack holds <10..12> bikes and trikes with <25..29> wheels among them. How many trikes?
    <name> sets off at <4..6> km/h. Two hours later <name2> follows at <10..18> km/h. When do they meet?
    A <business> has fixed costs of $<10..40>00 and clears $<5..25> per customer. How many customers give a $500 profit?
    How much water turns <2..6> liters of <3..6>0% syrup into 20% syrup?
  logic: |
    <name> finished ahead of <name2> but behind Lee. Pat came last. Who was <first|second|third>?
    Every <job> in town enjoys <hobby>. <name> <enjoys|dislikes> <hobby>. What follows, if anything?
    The day before yesterday was <day>. Which weekday falls <9..60> days from today?
    <name> says "<name2> is lying." <name2> says "We're both truthful." Who can be believed?
    A drawer has socks in <3..7> colors. How many must I grab blind to be sure of <a pair|three alike>?
    I face <north|east|south>, turn right <2..5> times and left once. Which way am I looking?
    <name>, <name2> and Lee own a cat, a fish and a dog, one each. Lee's pet has no fur, and <name>'s <barks|doesn't bark>. Match them up.
    One of <8..27> coins is light. How few weighings on a balance will find it? Justify it.
  planning: |
    The roast needs <60..95> minutes plus 15 to rest, and potatoes need <30..45>. Dinner's at <6..8>. When does each go in?
    My bag takes <9..13> kg. Items weigh 3, 4, 5 and 6 kg and are worth <2..5>, <4..7>, <5..9> and <7..12>. What do I pack?
    <name> is free 9 to <11|12> and 2 to 5, <name2> from 10 to <3|4>. Where could a <60|90>-minute call go?
    Measure out <1|2|4> L using only a 3 L jug and a <5|7> L jug.
    Design takes <2..5> days. Then coding (<4..9>) and docs (<3..10>) run side by side, then testing (2). Earliest finish?
    I owe $<5..20>00 at <15..24>% and $<5..20>00 at <3..8>%. Where should a spare $300 go, and why?
    Vans seat 8 for $<70..95>, cars seat 4 for $<40..55>. Cheapest way to move <13..35> people?
  mathematics: |
    Which digit does <2..9>^<10..60> end in?
    Two dice are thrown. How likely is a total of <at least|exactly> <5..10>?
    Count the integers up to <40..200> that are divisible by <3|4> or <5|7>.
    Is <101..299> prime? Reason it out.
    Two beacons flash every <6..14> and <15..28> seconds. How often do they coincide?
    Prove that <the square of an odd number is odd|three consecutive integers sum to a multiple of 3>.
    What's the biggest rectangular pen I can make along a wall with <2..12>0 m of fence? Box the result.
  judgment: |
    Roughly how many <haircuts happen|cups of coffee are drunk|buses run> in <city> each day?
    People who take up <hobby> live longer. Does that show it's healthy?
    A test is <90|95>% accurate and <1..5>% of parts are faulty. One is flagged. Should I trust that?
    Which is larger, <3..6>/7 or 0.<45..85>?
    Ice melts in a brimming glass. The water (A) spills, (B) drops, or (C) stays level?
    My lamp is dead. The bulb works elsewhere, and <the socket charges my phone|the fridge is off too>. Likeliest cause?
    My <relative> says that after <4..9> heads, tails is due. Settle this for us.
