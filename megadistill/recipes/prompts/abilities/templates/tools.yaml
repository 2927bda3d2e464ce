# Model-written tools, by field. Their results are made up.
#   args      "NAME TYPE DESCRIPTION; ...". NAME? is optional. A type is one of JSON Schema's,
#             an enum (a/b), an object ({a:TYPE,b:TYPE}) or an array (TYPE[]).
#   example   A request, the leading arguments of its call, the result, and the answer.
#   single    A request for one call.
#   parallel  A request for several calls.
#   no_call   A related request that the tool cannot serve, or that lacks a required argument.
slots:
  also: ["Also:", "And another thing.", "Oh, one more.", "Separately:"]
  error: [Timed out after 30 seconds, Permission denied, Rate limit exceeded, 503 Service Unavailable]
  system: |
    You assist <person>, who lives in <city>.
    Today is <date>. Keep replies brief.
    Rely on your functions for live data, and never invent a result.
    You are the in-app helper. Ask when a required detail is missing.
    Act on the user's behalf where you can. Otherwise just talk.
  small_talk: |
    <Hi|Morning|Hey there>! <How's it going|What sorts of things can you do|Are you a real person>?
    <Thanks|Perfect|Cheers>, that's everything for <now|today>.
    Never mind, my <relative> already took care of it.
    I tried <hobby> on <day> and loved it.
    Don't look anything up. What's <3..12> times <3..9>?
    Say "<good night|see you soon|welcome>" in <Italian|German|Spanish>.
fields:
  travel:
    searchAirfares:
      does: Find fares between two cities.
      args: origin string Departure city; destination string Arrival city; date string YYYY-MM-DD; nonstop? boolean Direct flights only
      example: ["Get me from Oslo to Rome on May 3, 2027.", [Oslo, Rome, "2027-05-03"], [{flight: DY1872, eur: 129}], DY1872 costs 129 euros.]
      single: I need a <direct flight|plane ticket> to <city> on <date>, leaving from <city2>.
      parallel: Compare flying out of <city> to <city2> or to Madrid on <date>.
      no_call: <Why are plane windows rounded?|I'd like to fly somewhere.>
    lodging.reserve:
      does: Reserves a hotel room.
      args: city string Where to stay; nights integer Length of stay; room? single/double/suite Room type
      example: ["Three nights in Porto, please.", [Porto, 3], {hotel: Casa Azul, ref: K82M}, "You're booked at Casa Azul, reference K82M."]
      single: Book us a <double room|suite|single> in <city> for <2..9> nights.
      parallel: We'll sleep <2..5> nights in <city>, then a week in <city2>. Arrange both hotels.
      no_call: What does <half board|a resort fee> cover?
    forecast_lookup:
      does: Weather outlook for a place
      args: location string Town or region, e.g. Austin, TX; days? integer Days ahead, default 1; scale? celsius/fahrenheit Temperature scale
      example: ["Is Bergen in for a wet day?", [Bergen], {rain_chance: 0.9, high_c: 11}, "Yes, rain is 90% likely."]
      single: How <warm|cold> will <city> get over the coming <2..7> days<, in Fahrenheit|, in Celsius|>?
      parallel: Is the weather nicer in <city> or <city2>?
      no_call: How does <hail|fog> form?
    route_eta:
      does: Estimate the distance and duration of a trip.
      args: start string Starting point; end string Destination; mode? car/bike/foot Means of travel; avoid? string[] Road features to skip
      example: ["How long would cycling from Delft to Leiden take?", [Delft, Leiden, bike], {km: 22, minutes: 70}, About 70 minutes.]
      single: Driving time from <Tampa to Miami|Lyon to Turin|Leeds to Bath> without <tolls|highways or ferries>?
      parallel: Time the way from Union Station to the <zoo|harbor> both walking and driving.
      no_call: Why do some countries drive on the left?
  finance:
    fx_quote:
      does: Exchange an amount at today's rate.
      args: amount number Sum of money; base string ISO code to sell; quote string ISO code to buy
      example: ["What's 80 pounds worth in yen?", [80, GBP, JPY], 15240, "It's worth 15,240 yen."]
      single: I have <20..900> <Swiss francs|US dollars|euros>. How many <Indian rupees|Mexican pesos|Canadian dollars> is that?
      parallel: Change <50..500> AUD into both EUR and KRW.
      no_call: Why do countries peg their currencies?
    finance.loan.installment:
      does: Calculates the monthly payment on a fixed-rate loan.
      args: principal number Amount borrowed; annual_rate number As a decimal, such as 0.04; years integer Term
      example: ["Payment on $10,000 at 6% over five years?", [10000, 0.06, 5], {monthly: 193.33}, $193.33 a month.]
      single: If I borrow $<12..480>,000 at <2..8>.5% for <5..30> years, what do I owe each month?
      parallel: Show 15-year and 30-year payments for <150..400>k at <3..7> percent.
      no_call: <What is collateral?|How big would my car payment be?>
    GetTickerHistory:
      does: Returns recent closing prices of a share.
      args: symbol string Ticker; sessions? integer Number of trading days
      example: ["Where did Nike close?", [NKE], {close: [74.1]}, Nike closed at $74.10.]
      single: Pull up <Apple|Tesla|IBM|Microsoft> for the past <3..30> trading days.
      parallel: Latest closes for AMD, <KO|NFLX> and <DIS|GE>.
      no_call: Explain <short selling|a stock split> simply.
    log-expense:
      does: Record a purchase in the budget.
      args: cost number Price paid; category food/transport/home/fun Budget line; reimbursable? boolean Whether work pays it back
      example: [Just spent 14.20 on lunch., [14.2, food], {left_this_month: 185.8}, Logged. You have 185.80 left for food.]
      single: Put down $<8..70>.<10..99> for <a taxi, which my employer covers|cinema tickets|new curtains>.
      parallel: Groceries were <30..90> and the bus was <2..6>. Track those.
      no_call: Is the envelope method any good?
  mathematics:
    geometry.cone_volume:
      does: Compute the volume of a right circular cone.
      args: radius number Radius of the base; height number Vertical height; unit? string Length unit. Defaults to cm.
      example: [Find the volume of a cone of radius 3 and height 7., [3, 7], {volume: 65.97}, It is 65.97 cubic centimeters.]
      single: A conical pile is <4..20> <meters|feet> tall with a radius of <2..12>. Calculate its volume.
      parallel: Which cone holds more, r=<2..5> h=<9..14> or r=<6..8> h=<2..5>?
      no_call: Find the perimeter of a square whose side is <3..20>.
    describe_sample:
      does: Computes a statistic of a list of numbers.
      args: values number[] The observations; statistic mean/median/stdev/variance What to compute
      example: ["Median of 9, 2, 14, 5?", [[9, 2, 14, 5], median], 7.0, The median is 7.]
      single: My readings were <10..40>.5, <10..40>, <10..40>.2 and <10..40>. Get their <standard deviation|average|variance>.
      parallel: I want the mean as well as the variance of [<1..9>, <10..30>, <31..60>].
      no_call: When is a median more honest than a mean?
    integrateExpr:
      does: Definite integral of an expression in x.
      args: expr string Python syntax; lower number Lower limit; upper number Upper limit
      example: [Integrate x squared from 0 to 3., ["x**2", 0, 3], {value: 9}, The integral is 9.]
      single: Determine the area under <2..9>x^<2..4> + <1..9> between x = -<1..3> and x = <2..8>.
      parallel: Integrate sin(x) and exp(x) separately over [0, <1..5>].
      no_call: Who invented calculus?
    n_choose_k:
      does: Count the ways to pick k of n things.
      args: n integer Size of the set; k integer Number picked; ordered? boolean True if order matters
      example: ["How many five-card hands does a 52-card deck have?", [52, 5], 2598960, "There are 2,598,960."]
      single: In how many ways can <3..6> of <10..40> students <form a committee|line up, order counting>?
      parallel: Work out C(<10..20>, 3) and C(<21..30>, 4).
      no_call: Write <21..60> in Roman numerals.
  science:
    physics.kinetic_energy:
      does: Calculate the kinetic energy of a moving body.
      args: mass_kg number Mass in kilograms; speed number Speed in m/s; decimals? integer Rounding, 2 by default
      example: ["Energy of a 2 kg ball at 10 m/s?", [2, 10], {joules: 100}, It has 100 joules.]
      single: A <cart|boulder|motorbike> moves at <3..30> meters per second and weighs <80..400> kg. How much energy does it carry?
      parallel: Compute the energy of a <900..1800> kg car at 10, 20 and 30 m/s.
      no_call: State Newton's <first|third> law.
    chem_property:
      does: Look up physical properties of a compound.
      args: compound string Name or formula; properties string[] Such as density or molar_mass
      example: ["How dense is glycerol?", [glycerol, [density]], 1.26 g/mL, Its density is 1.26 g/mL.]
      single: Retrieve the <boiling point|solubility> and molar mass of <acetone|NaCl|benzene|C6H12O6>.
      parallel: Melting points of urea and <caffeine|naphthalene>, please.
      no_call: How do I clean lab glassware?
    dna_transform:
      does: Transforms a nucleotide sequence.
      args: sequence string Bases from 5' to 3'; operation transcribe/translate/reverse_complement The transformation
      example: ["Which peptide does ATGGCC encode?", [ATGGCC, translate], Met-Ala, It encodes methionine and alanine.]
      single: Give the <reverse complement|RNA transcript> of <ATG|GGC|TTA><CAGT|ACCA|GTTC><AG|CT>.
      parallel: Transcribe GATTC and <CCGTA|TACGG>.
      no_call: What do <ribosomes|mitochondria> do?
    sky.visibleObjects:
      does: Lists what can be seen in tonight's sky.
      args: position {lat:number,lon:number} Observer's coordinates; max_magnitude? number Faintest to include
      example: ["What's up tonight at 48.2 N, 16.4 E?", [{lat: 48.2, lon: 16.4}], [Jupiter, Vega], Look for Jupiter and Vega.]
      single: I'm camping at latitude <10..60>.<1..9>, longitude -<70..120>.<1..9>. What can I spot down to magnitude <2..6>?
      parallel: Check the night sky at (<1..50>, <1..90>) and (-<1..40>, <100..150>).
      no_call: Why do stars twinkle?
  office:
    calendar_insert:
      does: Put a meeting on the calendar.
      args: title string Short name; start string ISO 8601 time; minutes? integer Duration; invitees? string[] Names
      example: [Dentist on 2027-02-09 at 3pm., [Dentist, "2027-02-09T15:00"], {saved: true, conflicts: [Standup]}, "Saved, but it clashes with Standup."]
      single: Set up a <half-hour|45-minute> <budget review|design sync> with <name> and <name2>, <date> at <8..11> am.
      parallel: On <date>, block 9:00 for Writing and 14:00 for Interviews.
      no_call: <Schedule something for me.|How can I make meetings less dull?>
    mail.compose:
      does: Sends an email from the user's account.
      args: to string[] Addresses; subject string Subject line; body string Plain text
      example: ["Mail jo@example.com, subject Keys, saying Found them.", [[jo@example.com], Keys, Found them.], queued, It's on its way.]
      single: Let <ana|billing|r.cole>@example.org know that <I'm out sick|the contract is signed|we moved to <day>>.
      parallel: Thank kit@example.com for the <flowers|referral>, and ask hr@example.com for my payslip.
      no_call: Is "<Cheers|Best>" too casual as a sign-off?
    addTodo:
      does: Adds a task to the list
      args: text string What to do; priority? low/normal/high Urgency
      example: [Don't let me forget to renew my passport., [Renew passport], {id: 31}, It's on your list.]
      single: <Urgent task|Low-priority task|New to-do> - <call my <relative>|return the <product>>.
      parallel: Jot down two chores, <mow the lawn|file taxes> and <buy stamps|defrost the freezer>.
      no_call: Why do I procrastinate?
    staff_directory:
      does: Find a colleague's contact details.
      args: full_name string First and last name; office? string City of the office
      example: ["What's Lena Roth's extension?", [Lena Roth], {ext: 4417, team: Legal}, Her extension is 4417.]
      single: How do I reach <person> in our <city> branch?
      parallel: Get me numbers for <person> and <name2> <surname2>.
      no_call: Any tricks for remembering names?
  home:
    HomeSetLamp:
      does: Controls the lighting in one room.
      args: room string Room name; power boolean On or off; level? integer Brightness from 1 to 100
      example: [Kill the garage lights., [garage, false], OK, The garage lights are off.]
      single: Dim the <bedroom|study|living room> to <10..70>%.
      parallel: Porch light on, <kitchen|hallway> light off.
      no_call: Do LEDs really last longer?
    hvac_target:
      does: Set the desired indoor temperature.
      args: degrees number In Celsius; zone? string Part of the house
      example: ["I'm freezing, make it 22.", [22], {current: 17.5, eta_min: 25}, It will be 22 degrees in 25 minutes.]
      single: Keep the <nursery|attic|basement> at <17..23>.5 degrees.
      parallel: I'd like <17..19> upstairs and <20..23> downstairs.
      no_call: How do I bleed a radiator?
    countdown:
      does: Starts a countdown.
      args: seconds integer Duration; label? string Shown when it rings
      example: [Two minutes for my tea., [120, tea], {running: true}, Your tea timer is running.]
      single: ping me in <20..90> seconds about the <eggs|toast|glue>
      parallel: Time the pasta for ten minutes and the sauce for <three|five>.
      no_call: Why does an hour have sixty minutes?
    door_sensors:
      does: Reports which doors are open right now.
      args: building? string Defaults to the main house; floor? integer Only this floor
      example: ["Did I leave anything open?", [], {open: [patio]}, The patio door is open.]
      single: Is everything shut on the <second|third> floor of the <annex|guest house>?
      parallel: Check the doors of the <barn|garage> and of the workshop.
      no_call: How can I silence a squeaky hinge?
  software:
    db.select_rows:
      does: Read matching rows from a table.
      args: table string Table name; filters {column:string,op:string,value:string}[] Conditions; limit? integer Maximum rows
      example: ["Which rows in users have the role admin?", [users, [{column: role, op: "=", value: admin}]], [{id: 7, name: Ola}], Only Ola is an admin.]
      single: Fetch <5..50> records from <orders|invoices> where status is <paid|late> and total exceeds <100..900>.
      parallel: Look for city = <city> in both customers and suppliers.
      no_call: What is a <foreign key|left join>?
    mcp__repo__open_issue:
      does: Opens an issue in a repository.
      args: repo string owner/name; title string Summary; labels? string[] Labels to apply
      example: [File "Broken link" in acme/docs., [acme/docs, Broken link], {number: 412}, I opened issue 412.]
      single: Report in acme/<api|web> that <login hangs on Safari|exports lose the header>. Tag it bug and p<0..3>.
      parallel: Both kite/ios and kite/android need an issue called "<Dark mode|Update icons>".
      no_call: Should I rebase or merge?
    cat_file:
      does: Show a text file's contents.
      args: path string File path; tail? integer Only this many final lines
      example: ["Which port is set in conf/app.ini?", [conf/app.ini], "[server]\nport = 8085\ndebug = no", It is port 8085.]
      single: Show the last <5..60> lines of <logs/build.log|/srv/data/notes.txt|src/main.rs>.
      parallel: Open README.md and <setup.cfg|package.json>.
      no_call: What does chmod <644|755> mean?
    scale-deployment:
      does: Change a service's replica count.
      args: service string Deployment name; replicas integer Desired count; env? staging/production Cluster; dry_run? boolean Only preview
      example: [Take thumbnailer down to zero., [thumbnailer, 0], {before: 3, after: 0}, It went from 3 replicas to 0.]
      single: Bump <auth-api|checkout> to <2..16> pods in <prod|staging><, but only as a preview|>.
      parallel: Run <2..5> copies of web and <6..12> of worker.
      no_call: Are containers just small virtual machines?
  shopping:
    catalogQuery:
      does: Search the store's products.
      args: keywords string What to look for; maxPrice? number In dollars; inStock? boolean Hide sold-out items
      example: ["Do you sell snowshoes?", [snowshoes], {matches: []}, "Sorry, I found no snowshoes."]
      single: Looking for a <product> under $<30..200><, available now|>.
      parallel: Find me a <product>, and a <product2> too.
      no_call: Why do prices end in 99?
    parcel_whereabouts:
      does: Latest scan of a shipment.
      args: tracking_no string Code on the receipt
      example: ["Where is ZX4410?", [ZX4410], {at: Reno depot, due: Friday}, It's in Reno and due on Friday.]
      single: My <product> still hasn't come. The code is <LP|RB><10000..99999>.
      parallel: Any news on shipments A<100..999> and B<100..999>?
      no_call: <My package is late!|How should I wrap a mirror for shipping?>
    basket.add:
      does: Add one product to the basket.
      args: sku string Product code; qty integer How many; options? {size:string,color:string} Variant
      example: [I'll take a dozen of PEN-4., [PEN-4, 12], {subtotal: 18.0}, Added. Your subtotal is $18.]
      single: <Two|Three|Five> of TS-<100..999> in <navy|olive|red>, size <S|M|XL>.
      parallel: Add one MUG-<1..9> and <2..8> of CUP-<10..40>.
      no_call: Does <linen|wool> shrink?
    start_return:
      does: Begin a refund for an order.
      args: order_id integer Order number; reason damaged/wrong_item/unwanted Why
      example: [Order 5521 arrived in pieces., [5521, damaged], {refund: 42.5, days: 5}, You'll get $42.50 back in five days.]
      single: I want my money back for order <1000..9999>, <you sent something else|I changed my mind|it's cracked>.
      parallel: Send back orders <100..499> and <500..999>. Both got crushed.
      no_call: Is a warranty the same as a guarantee?
  food:
    suggest_dishes:
      does: Recipes that use given ingredients.
      args: ingredients string[] What is on hand; diet? vegan/vegetarian/gluten_free Restriction; max_minutes? integer Time limit
      example: ["I've got leeks and potatoes. Find a recipe.", [[leeks, potatoes]], [Leek soup, Gratin], Try leek soup or a gratin.]
      single: Find a <vegan|gluten-free> dinner with <tofu|lentils|rice> and <spinach|peppers>, ready in <15..50> minutes.
      parallel: Search one recipe for <salmon|chicken> and a separate one for <plums|pears>.
      no_call: What does it mean to <blanch|deglaze>?
    holdTable:
      does: Reserve seats at a restaurant tonight.
      args: venue string Restaurant name; partySize integer Guests; time string 24-hour HH:MM; outdoor? boolean Terrace seating
      example: [Two of us at Nori at 8pm., [Nori, 2, "20:00"], {held: false, next: "20:45"}, Nori is full until 8:45.]
      single: Could you get <3..9> of us into <Chez Marie|The Copper Pot|El Faro> at <5..9>:30 pm<, outside|>?
      parallel: Hold tables for <2..6> at 19:00 at both Saffron and Luigi's.
      no_call: Do people tip in <city>?
    nutrition.facts:
      does: Calories and nutrients of a food.
      args: food string The food; grams? number Portion, default 100
      example: ["How much protein is in tempeh?", [tempeh], {kcal: 192, protein_g: 20}, 20 g per 100 g.]
      single: calories in <30..300>g of <almonds|cheddar|brown rice|mango>
      parallel: Compare the nutrients of oats and <quinoa|barley>.
      no_call: Why does fruit turn brown when cut?
    places_nearby:
      does: Locate businesses around an address.
      args: kind string Type of business; near string Address or area; radius_km? number Search radius; min_rating? number 1 to 5
      example: ["Any ramen near Soho?", [ramen, Soho], [{name: Menya, meters: 300}], Menya is 300 meters away.]
      single: Find a <business> within <2..15> km of central <city>, rated 4.<0..7> or better.
      parallel: I need a pharmacy and a <cafe|supermarket> close to <10..99> King Street.
      no_call: What makes a neighborhood walkable?
  health:
    record_workout:
      does: Save an exercise session.
      args: activity string Sport; duration_min integer Minutes; effort? easy/moderate/hard Intensity
      example: [Log an hour of rowing., [rowing, 60], {streak_days: 6}, Saved. That's six days running.]
      single: Just finished <a hard|an easy> <20..90>-minute <swim|run|hike>, save it.
      parallel: Today I did <10..40> min of yoga and <20..60> of tennis. Note both.
      no_call: Should I stretch first?
    clinic.open_slots:
      does: Lists free appointments.
      args: specialty string Medical field; weekday? string Preferred day; remote? boolean Video visit
      example: ["When can I see someone in cardiology?", [cardiology], ["Tue 10:20", "Thu 16:00"], Tuesday at 10:20 or Thursday at 16:00.]
      single: Is a <skin doctor|pediatrician|physiotherapist> free on <day>, <by video|in person>?
      parallel: Check dental openings for <day> and <day2>.
      no_call: What does <an MRI|an ECG> show?
    basalRate:
      does: Estimates daily resting calorie needs.
      args: weightKg number Body weight; heightCm number Height; age integer Years; sex female/male Sex
      example: ["BMR for a man of 40, 80 kg, 180 cm?", [80, 180, 40, male], 1730, "About 1,730 kcal a day."]
      single: I'm a <20..70>-year-old <woman|man>, <155..190> cm and <55..95> kg. What do I burn at rest?
      parallel: Resting calories for twin sisters aged <20..60>, both 168 cm, at 59 and 71 kg?
      no_call: Work out my metabolism.
    LAB_RESULT:
      does: Retrieve a patient's latest test result.
      args: patient_id string Chart number; test string Test name
      example: [Ferritin for chart P-208., [P-208, ferritin], {value: 11, flag: low}, "Ferritin is 11, which is low."]
      single: Has the <glucose|TSH|lipid panel> come back for patient <10000..99999>?
      parallel: Pull sodium and potassium for P-<100..999>.
      no_call: Why fast before a blood test?
  media:
    player.enqueue:
      does: Queue a song.
      args: track string Song title; artist? string Performer; play_next? boolean Jump the queue
      example: [Put on Jolene., [Jolene], {position: 4}, Jolene is fourth in the queue.]
      single: I want to hear <So What by Miles Davis|Adele's Skyfall|Heroes by David Bowie> <next|later>.
      parallel: Queue up Yesterday and <Purple Rain|Dancing Queen>.
      no_call: How many strings does a <cello|ukulele> have?
    cinema_showtimes:
      does: Today's screenings of a film.
      args: film string Title; city string City; screen? 2D/3D/IMAX Format
      example: ["When is Vertigo on in Dublin?", [Vertigo, Dublin], ["18:15", "21:00"], At 6:15 and 9 pm.]
      single: Where can I catch <Dune|Spirited Away|Interstellar> in <IMAX|3D> around <city>?
      parallel: Times for Alien and Jaws in <city>?
      no_call: What does a <gaffer|film producer> do?
    render_picture:
      does: Generate an image from a description.
      args: prompt string What to draw; size? integer[] Width and height in pixels; style? string Art style
      example: [Draw a sleepy fox., [a sleepy fox], {file: img_88.png}, Your fox is in img_88.png.]
      single: Make a <watercolor|pixel art> image of <city> at dawn, <512|1024> by 768.
      parallel: I need one picture of a <product> and another of a <business>.
      no_call: Which colors mix to make <brown|teal>?
    LibraryHoldings:
      does: Searches the library catalog.
      args: author string Writer's name; since? integer Earliest publication year; ebook? boolean Digital copies only
      example: ["Anything by Chinua Achebe on the shelf?", [Chinua Achebe], [{title: Arrow of God, copies: 2}], "Yes, two copies of Arrow of God."]
      single: Which <e-books|titles> by <Toni Morrison|Kazuo Ishiguro|Isabel Allende> do you have from <1985..2010> on?
      parallel: See if you carry Borges or <Calvino|Le Guin>.
      no_call: What's an unreliable narrator?
  reference:
    browse:
      does: Search the internet for current information.
      args: q string Search terms; top_k? integer Number of hits
      example: ["Is the Elm Bridge still closed?", [Elm Bridge closure], "City notice: Elm Bridge reopens to cyclists on Monday, and to cars in June.", "Yes, until Monday for bikes and June for cars."]
      single: Find <3..8> recent articles on <topic>.
      parallel: Look up this week's news on <topic>, and on <topic2>.
      no_call: Spell "<necessary|rhythm>" for me, letter by letter.
    court_cases.find:
      does: Retrieve rulings on a legal subject.
      args: subject string Area of dispute; jurisdiction string State or country; years? integer[] First and last year
      example: [Find Ohio rulings on easements., [easements, Ohio], {count: 1, top: Dale v. Marsh}, I found Dale v. Marsh.]
      single: List <patent|wrongful dismissal|fraud> cases decided in <Texas|Ontario|California> between <2001..2012> and <2013..2023>.
      parallel: Get <zoning|libel> decisions from Oregon and from Maine.
      no_call: What is a <tort|subpoena>?
    get_country_indicator:
      does: Official statistics by country and year.
      args: country string Country name; indicator population/gdp/life_expectancy/co2 Series; year? integer Latest if omitted
      example: ["How many people lived in Norway in 2010?", [Norway, population, 2010], {value: 4889000}, About 4.9 million.]
      single: What was <Brazil|Kenya|Vietnam|Poland>'s <GDP|life expectancy|carbon output> in <1970..2022>?
      parallel: Compare the population of <Chile|Ghana> in 1980 and 2020.
      no_call: Which language is spoken in <Angola|Austria>?
    museum_object_info:
      does: Details of an artwork or artifact.
      args: title string Name of the piece; museum? string Collection; fields? string[] Details wanted
      example: [Look up The Night Watch., [The Night Watch], {artist: Rembrandt, year: 1642}, Rembrandt painted it in 1642.]
      single: Get the <dimensions|age> and material of <the Rosetta Stone at the British Museum|the Louvre's Venus de Milo>.
      parallel: Fetch the records for Guernica and <The Kiss|Nighthawks>.
      no_call: How is a fresco made?
  games:
    league.recentResults:
      does: A team's latest scores.
      args: team string Club name; games? integer How many; homeOnly? boolean Skip away games
      example: ["Did Celtic win?", [Celtic], {opponent: Hearts, score: 2-2}, "No, they drew 2-2 with Hearts."]
      single: How did <the Lakers|Real Madrid|the Yankees> do in their last <2..9> <home games|games>?
      parallel: Scores for Arsenal and <Ajax|Napoli>?
      no_call: Explain <offside|a tiebreak> to me.
    athlete_stats:
      does: Season statistics of a player.
      args: player string Full name; season integer Starting year; metric? string One statistic
      example: ["How was Ada Berg's 2021 season?", [Ada Berg, 2021], {goals: 14, assists: 6}, She had 14 goals and 6 assists.]
      single: How many <assists|appearances> did <Lionel Messi|Stephen Curry|Sam Kerr> have in <2014..2022>?
      parallel: Get <person>'s numbers for 2019 and 2023.
      no_call: How long is a marathon?
    throw:
      does: Throws dice.
      args: count integer Number of dice; faces integer Sides per die; bonus? integer Added to the total
      example: [Roll two ordinary dice., [2, 6], [3, 5], You rolled 3 and 5.]
      single: Give me <2..6>d<8|10|12>+<1..5> for damage.
      parallel: Roll 1d20 to hit, then <2..4>d6.
      no_call: How does castling work?
    update_character_v2:
      does: Edit a game character.
      args: hero string Character name; stats {strength:integer,agility:integer} New values
      example: [Give Thorn 12 strength., [Thorn, {strength: 12}], {points_left: 3}, "Done, with 3 points left."]
      single: Set <name>'s agility to <5..18> and strength to <5..18>.
      parallel: Both <name> and <name2> should have <8..18> agility.
      no_call: Dream up a backstory for my <bard|druid>.
  text:
    localize_string:
      does: Machine translation.
      args: text string Source text; target string Two-letter language code; formal? boolean Polite register
      example: [Put "Thank you" into Finnish., [Thank you, fi], Kiitos, It's "Kiitos".]
      single: I need "<Your order has shipped|Please take a seat|We're closed today>" in <formal German|casual Korean|Polish>.
      parallel: Render "<Sign in|Try again>" in French and Japanese.
      no_call: Is <Dutch|Hungarian> hard to learn?
    nlp.tone_score:
      does: Rates the sentiment of a passage.
      args: passage string Text to rate; language? string Default is English
      example: [Score the review "Never again.", [Never again.], {polarity: -0.8}, It's strongly negative.]
      single: Run sentiment on 'The <product> is <lovely, but it came late|a waste of money>'.
      parallel: Rate the tone of "Not bad" and of "<Superb|Meh>".
      no_call: Is sarcasm a kind of irony?
    changeUnits:
      does: Expresses a quantity in another unit.
      args: value number Magnitude; src string Current unit; dst string Wanted unit
      example: ["12 stone in kilos?", [12, stone, kg], 76.2, That's 76.2 kg.]
      single: Turn <2..90>.<1..9> <gallons into liters|acres into hectares|knots into mph>.
      parallel: What's <5..80> inches in cm, and <5..80> ounces in grams?
      no_call: Where did the metric system originate?
    plot_series:
      does: Draw a chart.
      args: labels string[] Categories; data number[] One value per label; chart bar/line/pie Chart type
      example: ["Pie chart: cats 4, dogs 7.", [[cats, dogs], [4, 7], pie], saved to chart.svg, The chart is in chart.svg.]
      single: Graph sales of <10..99> in Q1, <10..99> in Q2 and <10..99> in Q3 as <bars|a line>.
      parallel: Show rent <600..900> and food <200..400> once as bars and once as a pie.
      no_call: When is a log scale useful?
  property:
    realty.listings:
      does: Find homes on the market.
      args: area string City or district; bedrooms integer Minimum; budget? {min:number,max:number} Price range
      example: ["Any two-bedroom homes in Tulsa?", [Tulsa, 2], [{street: 9 Ash Ln, usd: 189000}], "9 Ash Lane is listed at $189,000."]
      single: We want <2..5> bedrooms in <city> for between <200..400>,000 and <500..900>,000.
      parallel: Show <2..4>-bed places in <city> and in <city2>.
      no_call: What does escrow mean?
    EstimateResale:
      does: Values a used car.
      args: make string Manufacturer; model string Model; year integer Model year; mileage? integer Odometer reading
      example: ["What's a 2016 Mazda CX-5 go for?", [Mazda, CX-5, 2016], {low: 11200, high: 13900}, "Between $11,200 and $13,900."]
      single: Selling my <2008..2022> <Honda Civic|Ford Focus|Kia Soul> with <20..150>k miles. Fair price?
      parallel: Value a Toyota Prius from <2010..2015> and one from <2016..2022>.
      no_call: How often should tires be rotated?
    irrigate_plot:
      does: Water a field.
      args: plot integer Plot number; millimeters number Depth of water; fertilize? boolean Add liquid feed
      example: [Plot 4 needs 8 mm., [4, 8], {started: true, tank_pct: 12}, "Started, but the tank is down to 12%."]
      single: Put <2..15>.5 mm on field <1..30>, <with|without> feed.
      parallel: Water plots <1..5> and <6..12> with <3..9> mm each.
      no_call: Why rotate crops?
    predict_solar_yield:
      does: Predict the yearly output of solar panels.
      args: site string Location; capacity_kw number Peak power; tilt? integer Degrees. Default is 30.
      example: ["Output of 4 kW in Seville?", [Seville, 4], {kwh: 6500}, "Roughly 6,500 kWh a year."]
      single: Estimate what a <3..12>.<1..9> kW array tilted <10..45> degrees would generate in <city>.
      parallel: Would <3..9> kW of panels yield more in <city> or <city2>?
      no_call: What's an inverter for?
