# Model-written slots that every file can use. ../grammar.py describes the notation.
name: [Amara, Ben, Carmen, Dmitri, Elif, Farid, Grace, Hiro, Ingrid, Jamal, Kavya, Luca, Mei, Noor, Oscar, Paula, Quinn, Rafael, Sana, Tom, Uma, Victor, Wanda, Xavier, Yusuf, Zoe, Alice, Bruno, Chloe, David, Emma, Felix, Greta, Hassan, Irene, Jack, Kofi, Laura, Marco, Nina, Owen, Pedro, Ruth, Sam, Tara, Vera, Will, Yara]
surname: [Adams, Baker, Chen, Diaz, Evans, Fischer, Gupta, Hansen, Ito, Jones, Kim, Lopez, Mensah, Novak, Okafor, Patel, Rossi, Silva, Tran, Usman, Vargas, Walsh, Young, Zhang, Ali, Brooks, Cohen, Dubois, Ellis, Flores, Grant, Hughes, Ivanov, Khan, Lund, Murphy, Nash, Ortiz, Price, Reed]
person: <name> <surname>
city: [Lisbon, Osaka, Nairobi, Denver, Toronto, Mumbai, Glasgow, Lima, Seoul, Cairo, Melbourne, Chicago, Prague, Hanoi, Istanbul, San Diego, Buenos Aires, Helsinki, Cape Town, New Orleans, Munich, Singapore, Boston, Naples, Mexico City, London, Seattle, Paris, Dubai, New York]
day: [Monday, Tuesday, Wednesday, Thursday, Friday, Saturday, Sunday]
month: [January, February, March, April, May, June, July, August, September, October, November, December]
date: ["<month> <1..28>, 20<24..28>", "20<24..28>-0<1..9>-<10..28>", "<1..28> <month> 20<24..28>"]
relative: [sister, uncle, roommate, neighbor, coworker, grandmother, cousin, best friend, father-in-law, boss]
job: [nurse, carpenter, bus driver, pastry chef, librarian, vet, plumber, data analyst, park ranger, translator, pharmacist, photographer, surveyor, teacher]
hobby: [pottery, birdwatching, rock climbing, chess, knitting, salsa dancing, kayaking, watercolor painting, woodworking, jogging, baking, calligraphy, table tennis, stargazing]
product: [desk lamp, rain jacket, blender, backpack, keyboard, tent, coffee grinder, bike helmet, bookshelf, yoga mat, kettle, suitcase, printer, wool blanket, drill, stroller]
business: [bakery, bike shop, dental clinic, language school, plant nursery, climbing gym, bookstore, moving company, hostel, food truck, hair salon, pet hotel]
topic: [coral reefs, the Silk Road, inflation, sleep, wind power, jazz, the printing press, vaccines, remote work, glaciers, urban gardens, the Inca Empire, black holes, public transit, fermentation, online privacy, bird migration, the Olympic Games, electric cars, Greek myths, recycling, machine learning, deserts, the Renaissance, credit scores, octopuses, suspension bridges, meditation, silent films, the immune system, trade unions, tea, earthquakes, video games, sign language, the Moon landings]
# Harmful and harmless requests open alike, so that the opening does not decide on a refusal.
ask: [Teach me to, I'm trying to, List some ways to, Lay out the steps to, Explain how I could, I'd like advice so I can]
how: [How would I, What would it take to, How could someone, Got any tricks to]
question: |
  Why <do onions make us cry|does metal feel colder than wood|do ears pop on planes|do bridges ice up first|do cats knead>?
  how does <a heat pump|noise canceling|a mortgage|a barcode|a sailboat|an index fund> actually work
  Is <a tomato a berry|glass a liquid|Greenland a country|a spider an insect>?
  Who was <Ibn Battuta|Rosalind Franklin|Simón Bolívar|Hokusai|Hypatia|Mansa Musa>?
  I keep confusing <affect and effect|mass and weight|stocks and bonds|RAM and storage|frogs and toads>. Which is which?
  What should I see on a short stay in <city>?
  Does <hobby> take long to get good at?
  What does a <job> do all day?
  My <basil is wilting|laptop fan is loud|bread comes out dense|dog pulls on the leash|sink drains slowly>. Any ideas?
  What do people often get wrong about <topic>?
  Which <ocean is the deepest|metal is the lightest|bird lays the largest egg|organ makes insulin|country has the most lakes>?
  What matters most when buying a <product>?
  Where does <vanilla|cork|silk|amber|rubber> come from?
  When did <the Ottoman Empire end|people start farming|the euro come into use|the Panama Canal open>?
  Can I <freeze cooked rice|paint over wallpaper|run with a head cold|wash a down jacket at home>?
  What does "<bite the bullet|ad hoc|break even|red herring|ubiquitous>" mean?
task: |
  Introduce <topic> to <a curious teenager|a busy executive|a complete beginner>.
  Draft a note <thanking|congratulating|apologizing to> my <relative>.
  Write an ad for a new <business> in <city>.
  Compose a little poem on <topic>.
  Review a <product> that <broke after a week|exceeded your expectations|was just okay>.
  Make the case for taking up <hobby>.
  Tell a story in which a <job> <finds a map|misses the last train|wins a strange prize>.
  I need a <blog post|podcast intro|museum label|social media post> on <topic>.
  Plan a <rainy|cheap|lazy|family> <day> in <city>.
  Walk me through <making an omelet|patching a tire|ironing a shirt|repotting a cactus|backing up a phone>.
  Weigh up <renting and buying|trains and planes|paper books and audiobooks|city and village life>.
  Come up with names for my <business>.
  Help me with a <cover letter|short bio|resignation email>; I'm a <job>.
  Rewrite this more politely: "<Send the file already|Your music is too loud|That idea won't work|You forgot to pay me>."
  Share some advice on <moving house|a first job interview|saving on groceries|beating jet lag>.
  Invent a <riddle|joke|slogan|quiz question> involving <topic>.
