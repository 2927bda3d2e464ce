# Model-written. Slots that every probe can use; template_files.py describes the format.
slots:
  name: Alice, Bruno, Carmen, Dmitri, Elena, Farid, Greta, Hassan, Ingrid, Jamal, Keiko, Lucas,
    Maya, Nadia, Oscar, Priya, Rosa, Samuel, Tara, Victor, Wendy, Yusuf, Zoe, Martin
  city: Lisbon, Oslo, Nairobi, Denver, Osaka, Lima, Dublin, Vienna, Cairo, Toronto, Perth, Madrid,
    Seoul, Boston, Prague, Mumbai, Athens, Glasgow, Hanoi, Warsaw, Seattle, Naples, Quito, Berlin
  color: red, blue, green, yellow, purple, orange, brown, pink, silver, black, white, turquoise
  day: Monday, Tuesday, Wednesday, Thursday, Friday, Saturday, Sunday
  pet: Biscuit, Pepper, Mango, Ziggy, Waffles, Nimbus, Pickle, Juniper, Domino, Truffle, Comet, Pixel
  goods: pencils, apples, candles, stamps, plates, towels, notebooks, lemons, spoons, batteries
  job: nurse, pilot, baker, plumber, teacher, dentist, farmer, lawyer, carpenter, librarian, chemist
  noun: lantern, river, window, garden, mirror, basket, forest, ladder, pillow, castle, bottle,
    meadow, engine, blanket, harbor, feather, tunnel, jacket, kettle, island, wagon, marble
  count: {min: 2, max: 5}
  number: {min: 21, max: 79}
  code: {min: 2100, max: 9899}
  # In the following slots, a relevant answer has a word that starts with one of the key's stems.
  category:
    fruits: apple banana orange mango grape pear strawberr
    vegetables: carrot broccoli spinach potato tomato onion lettuce
    farm animals: cow pig sheep chicken goat horse cattle
    musical instruments: piano guitar violin drum flute trumpet
    planets: mercury venus earth mars jupiter saturn
    sports: soccer football tennis basketball swim baseball
    European countries: france germany spain italy united austria belgium
    metals: iron gold copper silver alumin steel
    flowers: rose tulip dais lil sunflower orchid
    birds: eagle sparrow robin owl parrot penguin pigeon hawk blue cardinal
    drinks: water coffee tea juice milk lemonade soda mojito margarita
    trees: oak pine maple birch willow redwood
    programming languages: python java rust ruby
    pieces of furniture: chair table sofa bed desk couch
  thing:
    a volcano: lava magma erupt molten
    a library: book borrow read collection
    a bicycle: wheel pedal
    a glacier: ice snow
    a piano: instrument key music
    a desert: dry arid rain sand precipitation
    a telescope: distant star lens light celestial
    a bee: insect honey pollin
    a hospital: medical patient health
    a compass: direction north magnet navigat
    a dictionary: meaning definition words key
    a refrigerator: cold cool food
    a whale: mammal ocean marine sea
    a passport: travel document identi
    a rainbow: light sunlight color colour multicolo
    an umbrella: rain protect canopy
    a battery: energy electric power
    an earthquake: shak ground tectonic seismic crust
    a museum: art exhibit collect histor
    a thermometer: temperature heat
    a camel: desert hump mammal
    a lighthouse: ship tower navigat coast
    a vaccine: immun disease infect
    an airport: plane aircraft flight
    a cactus: plant desert spine succulent
    a penguin: bird antarctic flightless
    a microscope: small magnif tiny lens
    a bakery: bread cake pastr baked
    a submarine: water underwater vessel ocean
    a calendar: day date month
    a spider: web eight arachnid silk
    a violin: string instrument bow
    a hurricane: storm wind cyclone
    a camera: photo image picture
    an orchestra: music instrument
    a triangle: three side polygon
    a satellite: orbit space
    a recipe: cook ingredient dish food
    a mushroom: fung spore
    an elevator: floor building vertical lift
    a frog: amphibi pond jump
    a magnet: attract field iron
    a tractor: farm agricultur vehicle pull
    an oven: heat cook bak
    a comet: ice icy tail orbit
    a helmet: head protect
    an owl: bird nocturnal night
    a canoe: boat paddl water
  question:
    Why do people wear coats in winter?: warm cold heat
    Why do plants need sunlight?: photosynth energy food
    Why should we brush our teeth?: plaque cavit decay bacteria gum oral
    Why does ice melt?: heat temperature warm
    Why do we sleep?: rest brain recover energy repair
    Why do things fall when they are dropped?: gravit
    Why do cars have brakes?: stop slow
    Why do birds migrate?: food breed warm climate season
    Why should we wash our hands?: germ bacteria infect disease illness
    Why do people save money?: future emergenc goal secur financial
    Why is exercise good for us?: health heart muscle
    Why do we sweat?: cool temperature heat
    Why do people use sunscreen?: skin uv burn
    Why is recycling useful?: waste resource landfill
    Why does bread dough rise?: yeast gas carbon
    Why does iron rust?: oxygen oxid moisture
    How do fish breathe?: gill oxygen
    How do clouds form?: vapor condens evaporat droplet
    How is cheese made?: milk curd
    How is paper made?: wood pulp fiber
    How do airplanes stay in the air?: lift wing
    How do I make tea?: water steep boil
    How do bats find their way in the dark?: echo sound
    What causes the tides?: moon gravit
    What causes day and night?: rotat spin axis
    What does the heart do?: blood pump
    What do the lungs do?: oxygen breath air
    What does a firefighter do?: extinguish rescu emergenc fires
    What do solar panels do?: electric sun energy
    What are the roots of a tree for?: water nutrient anchor soil
    Where does wool come from?: sheep
    Where does chocolate come from?: cacao cocoa bean
