# Model-written. Without the example, a small model answers as if it were the user.
example: I sold my canoe. // Noted. // What did I sell? // You sold your canoe. // Our flat is in Leeds. // Noted. // Where is our flat? // Your flat is in Leeds.
# Each line has a remark with a fact in brackets, and a question about that fact.
facts: |
  Everyone here knows me as [<name>]. => <What does everyone know me as?|So who am I?>
  I spent last summer in [<city>]. => <Where did I spend last summer?|Which place did I name?>
  I'm training to be a [<job>]. => <What am I training to be?|Which job did I talk about?>
  My weekends all go to [<hobby>]. => <How do I spend my weekends?|What's my hobby?>
  The movers come on [<day>]. => <When do the movers come?|On what day do the movers come?>
  They gave me locker [<11..999>]. => <Which locker did I get?|Tell me my locker number.>
  I finally bought a [<product>]. => <What did I buy?|Do you remember what I bought?>
  I burned the [<food>] again. => <What did I burn?|Which dish went wrong for me?>
  Our van is bright [<green|yellow|red|pink|blue>]. => <What color is our van?|How did I describe our van?>
  I retire in [<month>]. => <When do I retire?|What month did I give you?>
  Our goat answers to [<bot>]. => <What does our goat answer to?|Tell me our goat's name.>
  My <relative> has opened a [<business>]. => <What has my <relative> opened?|What business did I tell you about?>
  I'm halfway through a book on [<topic>]. => <What is my book about?|What am I reading about?>
  Ugh, my [<laptop|router|dishwasher|camera|oven>] broke. => <What did I say broke?|Which thing of mine broke?>
  I had lunch with my [<relative>]. => <Who did I have lunch with?|Who joined me for lunch?>
  My dentist is Dr. [<surname>]. => <Who is my dentist?|What was my dentist's name again?>
  A [<fox|heron|moose|raccoon|toad>] turned up in our yard. => <What turned up in our yard?|Which creature did I see?>
  I've started lessons in [<Greek|Swahili|Korean|Dutch|Polish>]. => <Which language am I learning?|What are my lessons in?>
  It turns out I'm allergic to [<peanuts|pollen|shrimp|wool|dust>]. => <What am I allergic to?|Which allergy do I have?>
  I walked [<11..30>] miles on <day>. => <How far did I walk?|How many miles did I walk?>
  I keep the spare key in the [<garage|mailbox|attic|pantry>]. => <Where do I keep the spare key?|Where's my spare key?>
  We planted a young [<maple|birch|willow|cedar>]. => <What did we plant?|Which tree did we plant?>
  My <relative> collects [<stamps|fossils|coins|teapots>]. => <What does my <relative> collect?|Which collection did I bring up?>
  I built a table out of [<oak|bamboo|steel|marble>]. => <What is my table made of?|Which material did I use?>
