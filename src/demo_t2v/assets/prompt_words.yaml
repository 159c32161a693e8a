# Maps everyday English to the characters, actions and scenes of the built-in models.
#
# Each value is a comma-separated list of phrases. `known` phrases occur in the training captions of
# a built-in model. The others do not, and are replaced before a video is generated: `synonyms`
# with a note, and `similar` phrases with a warning, because the video shows something else.
# Nouns are singular and verbs are in the base form; regular inflections are derived when the file is
# loaded. If a phrase is listed twice in one section, the first entry wins.

characters:
  man:
    known: man, men, boy, guy, gentleman, gentlemen, father, dad
    synonyms: >-
      bro, brother, daddy, dude, grandad, grandfather, grandpa, grandson, husband, lad, male,
      nephew, papa, schoolboy, sir, son, uncle, boyfriend, hombre, homme, mann
    similar: >-
      actor, barber, batman, businessman, businessmen, butler, cameraman, caveman, cowboy, duke,
      emperor, fireman, firemen, fisherman, fishermen, gladiator, groom, harry potter, hulk, iron
      man, ironman, jesus, king, knight, lord, lumberjack, mailman, mario, messi, monk, pharaoh,
      pirate, policeman, policemen, pope, postman, priest, prince, ronaldo, salesman, samurai,
      santa, santa claus, sheriff, spider man, spiderman, sultan, superman, viking, waiter, wizard
  woman:
    known: woman, women, girl, lady, mother, mom
    synonyms: >-
      aunt, daughter, female, girlfriend, granddaughter, grandma, grandmother, granny, madam, mama,
      mommy, mum, niece, schoolgirl, sister, wife, mujer, femme, frau
    similar: >-
      actress, ballerina, barbie, bride, businesswoman, cheerleader, cinderella, cowgirl, duchess,
      empress, geisha, goddess, heroine, housewife, maid, nanny, nun, nurse, policewoman, princess,
      queen, stewardess, waitress, witch
  person:
    known: person, people, child, children, kid, human, someone
    synonyms: >-
      adult, character, dancer, friend, jogger, neighbor, parent, pedestrian, runner, somebody,
      student, swimmer, teen, teenager, tourist, he, she, they
    similar: >-
      acrobat, adventurer, agent, alien, android, ape, archer, architect, artist, assassin,
      astronaut, athlete, audience, baby, backpacker, baker, banker, bartender, bigfoot, biker,
      boss, boxer, builder, burglar, butcher, captain, carpenter, cashier, champion, chef, chimp,
      chimpanzee, climber, clown, coach, commuter, cook, cop, cosmonaut, couple, crowd, customer,
      cyborg, cyclist, dentist, detective, diver, dj, doctor, doll, driver, drummer, dwarf, dwarves,
      electrician, elf, elves, engineer, explorer, family, farmer, firefighter, footballer, gamer,
      gardener, gnome, goblin, golfer, gorilla, guard, guitarist, gymnast, hacker, hero, hiker,
      hobbit, humanoid, hunter, infant, janitor, journalist, judge, juggler, lawyer, librarian,
      lifeguard, magician, mechanic, miner, minion, monkey, baboon, mummy, musician, ninja, officer,
      ogre, orangutan, orc, painter, passenger, photographer, pianist, pilot, player, plumber,
      police, politician, president, professor, programmer, puppet, rapper, reporter, rider, robber,
      robot, sailor, scarecrow, scientist, shepherd, shopper, singer, skateboarder, skater,
      skeleton, skier, snowboarder, soldier, spy, stickman, superhero, surfer, surgeon, teacher,
      team, thief, thieves, toddler, traveler, traveller, troll, twin, vampire, vet, villager,
      villain, warrior, worker, wrestler, writer, yeti, zombie, everyone, nobody
  cat:
    known: cat, kitten, kitty
    synonyms: feline, kittycat, pussycat, tabby, tomcat, gato, katze
    similar: >-
      bobcat, ferret, garfield, lemur, lynx, meerkat, mink, mongoose, ocelot, otter, raccoon,
      racoon, red panda, skunk, weasel
  dog:
    known: dog, puppy, corgi, pup
    synonyms: animal, canine, doggie, doggo, doggy, hound, mutt, pet, perro, chien, hund
    similar: >-
      badger, beagle, boxer dog, bulldog, chihuahua, collie, coyote, creature, dachshund, dalmatian,
      dingo, doberman, doge, fox, german shepherd, greyhound, husky, hyena, jackal, labrador,
      pitbull, poodle, pug, retriever, rottweiler, shiba, snoopy, spaniel, terrier, werewolf, wolf,
      wolves, bear, grizzly, panda, teddy, teddy bear
  rabbit:
    known: rabbit, bunny, hare
    similar: >-
      beaver, chinchilla, chipmunk, cricket, flea, gerbil, gopher, grasshopper, groundhog, guinea
      pig, hamster, hedgehog, kangaroo, koala, marmot, mice, mole, mouse, pikachu, porcupine,
      possum, rat, rodent, sloth, squirrel, wallaby, wombat
  horse:
    known: horse, pony, stallion
    synonyms: colt, foal, mare, mustang, racehorse, caballo, cheval, pferd
    similar: >-
      alpaca, antelope, bison, buffalo, bull, calf, calves, camel, caribou, cattle, centaur, cow,
      deer, doe, donkey, elk, fawn, gazelle, giraffe, goat, impala, lamb, llama, moose, mule, ox,
      oxen, pegasus, ram, reindeer, sheep, stag, unicorn, wildebeest, yak, zebra, jockey,
      equestrian, horseman, horsemen, horseback, polo, rodeo
  elephant:
    known: elephant
    synonyms: elefant
    similar: dumbo, hippo, hippopotamus, mammoth, mastodon, rhino, rhinoceros, tapir
  tiger:
    known: tiger
    similar: beast, cheetah, cougar, cub, jaguar, leopard, lion, lioness, panther, puma, simba
  penguin:
    known: penguin
    similar: dodo, emu, kiwi, ostrich, puffin, sea lion, seal, snowman, snowmen, walrus
  dinosaur:
    known: dinosaur, t rex, rex
    synonyms: dino, trex, tyrannosaurus
    similar: >-
      alligator, brachiosaurus, brontosaurus, chameleon, cobra, croc, crocodile, gecko, godzilla,
      iguana, kaiju, komodo, lizard, monster, python, raptor, reptile, salamander, snake,
      stegosaurus, triceratops, velociraptor
  bird:
    known: bird, dove, pigeon, seagull
    synonyms: gull, songbird
    similar: >-
      albatross, bat, blackbird, bluebird, budgie, canary, cardinal, cockatoo, crane, crow, cuckoo,
      finch, flamingo, heron, hummingbird, jay, kingfisher, macaw, magpie, nightingale, parakeet,
      parrot, peacock, pelican, raven, robin, sparrow, starling, stork, swallow, toucan, woodpecker
  eagle:
    known: eagle, hawk, falcon
    similar: buzzard, condor, griffin, kestrel, osprey, owl, phoenix, vulture
  butterfly:
    known: butterfly
    similar: >-
      bee, beetle, bug, bumblebee, dragonfly, fairy, firefly, fly, honeybee, hornet, insect,
      ladybird, ladybug, mosquito, moth, pixie, wasp
  dragon:
    known: dragon
    similar: demon, devil, drake, gargoyle, hydra, pterodactyl, pterosaur, serpent, wyvern
  ghost:
    known: ghost, spirit
    synonyms: phantom, specter, spectre
    similar: angel, genie, ghoul, grim reaper, poltergeist, soul, wraith
  fish:
    known: fish, goldfish
    similar: >-
      bass, carp, catfish, clownfish, cod, eel, guppy, koi, mermaid, nemo, piranha, prawn,
      pufferfish, salmon, sardine, sea turtle, seahorse, shrimp, tadpole, trout, tuna
  shark:
    known: shark
    similar: >-
      barracuda, dolphin, hammerhead, manta, marlin, megalodon, porpoise, stingray, submarine,
      swordfish
  car:
    known: car, automobile, suv, sedan
    synonyms: auto, hatchback, vehicle, coche, voiture
    similar: >-
      atv, audi, bicycle, bike, bmw, buggy, cab, cart, convertible, coupe, ferrari, jeep, kart,
      lamborghini, limo, limousine, mercedes, moped, motorbike, motorcycle, porsche, racecar,
      rickshaw, rover, scooter, supercar, taxi, tesla, toyota
  truck:
    known: truck, van, lorry
    similar: >-
      ambulance, camper, caravan, fire engine, firetruck, minivan, pickup, rv, tank, tanker,
      trailer, wagon
  train:
    known: train, locomotive
    similar: metro, monorail, railcar, roller coaster, streetcar, subway, tram, trolley
  airplane:
    known: airplane, plane, aircraft, jet
    synonyms: aeroplane, airliner, jetliner
    similar: airbus, biplane, boeing, bomber, chopper, glider, helicopter, kite, seaplane, warplane
  ufo:
    known: ufo, spaceship, spacecraft, flying saucer
    synonyms: alien ship, saucer, space ship
    similar: >-
      asteroid, comet, drone, frisbee, meteor, mothership, quadcopter, satellite, space station,
      starship
  rocket:
    known: rocket
    synonyms: rocket ship, rocketship
    similar: firework, missile, shuttle, spacex, torpedo

  balloon:
    known: balloon
    similar: >-
      airship, ball, baseball, beach ball, blimp, bubble, football, heart, hot air balloon, lantern,
      orb, sphere, zeppelin
  bus:
    known: bus
    synonyms: minibus, schoolbus, school bus
  tractor: {known: tractor, similar: "bulldozer, digger, excavator, forklift, harvester, lawnmower"}
  sailboat:
    known: sailboat
    synonyms: boat, yacht
    similar: >-
      battleship, canoe, catamaran, cruise ship, ferry, gondola, kayak, pirate ship, raft, rowboat,
      ship, speedboat, titanic, vessel, warship
  banana: {known: banana, similar: "baguette, corn, croissant, hot dog, hotdog, sausage"}
  carrot: {known: carrot, similar: "chili, pepper, radish, turnip, vegetable, veggie"}
  eggplant:
    known: eggplant
    synonyms: aubergine
    similar: cucumber, grape, pickle, plum, zucchini
  strawberry:
    known: strawberry
    similar: apple, berry, blueberry, cherry, fruit, raspberry, tomato, watermelon
  pear:
    known: pear
    similar: avocado, coconut, egg, lemon, lime, mango, melon, peach, pineapple, potato, pumpkin
  ice cream:
    known: ice cream
    synonyms: gelato, icecream
    similar: >-
      burger, cake, candy, cookie, cupcake, dessert, donut, doughnut, hamburger, lollipop, muffin,
      pizza, popsicle, sandwich, sundae
  tree:
    known: tree
    synonyms: pine
    similar: >-
      bonsai, bush, daisy, flower, leaf, maple, oak, palm, plant, rose, sapling, sunflower, tulip,
      willow, autumn leaves
  cactus: {known: "cactus, cacti", similar: "aloe, succulent"}
  umbrella: {known: umbrella, similar: "parachute, parasol"}
  key: {known: key, similar: "coin, hammer, knife, padlock, spoon, sword, wrench"}
  guitar: {known: guitar, similar: "banjo, cello, drum, piano, saxophone, trumpet, ukulele, violin"}
  hat: {known: hat, similar: "beanie, cap, crown, fedora, helmet, sombrero"}
  shoe: {known: shoe, similar: "boot, sandal, slipper, sneaker, sock"}
  bell: {known: bell, similar: "chime, clock, doorbell, gong, pendulum"}
  duck:
    known: duck
    synonyms: mallard
    similar: geese, goose, swan
  frog:
    known: frog
    synonyms: bullfrog, toad
    similar: kermit, newt
  whale: {known: whale, similar: "beluga, humpback, manatee, narwhal, orca"}
  octopus:
    known: octopus, octopi
    similar: crab, cuttlefish, jellyfish, kraken, lobster, scorpion, spider, squid, starfish
  chick: {known: chick, similar: "chicken, duckling, hen, quail, rooster, turkey"}
  snail: {known: snail, similar: "ant, caterpillar, centipede, slug, tortoise, turtle, worm"}
  pig:
    known: pig
    synonyms: hog, piggy, piglet, swine
    similar: boar, capybara, warthog
  mushroom:
    known: mushroom
    synonyms: fungi, fungus, toadstool

actions:
  walk:
    known: walk, stroll, wander, march, step, roam, crawl, hike, trot, take a walk
    synonyms: >-
      amble, explore, go for a walk, lumber, pace, plod, prowl, saunter, stomp, stride, strut, trek,
      trudge, waddle, took a walk
    similar: >-
      carry, climb, creep, follow, graze, limp, parade, patrol, pull, push, search, shop, shuffle,
      slither, sneak, sniff, stagger, stalk, tiptoe, wade
  run:
    known: run, jog, sprint, race, gallop, dash, rush, chase
    synonyms: >-
      ran, bolt, canter, charge, dart, escape, flee, fled, go for a run, hurry, scamper, scurry,
      zoom
    similar: >-
      attack, exercise, fetch, hunt, pursue, scramble, skate, ski, slide, snowboard, stampede,
      train, work out
  jump:
    known: jump, hop, leap, bounce, skip, jump up and down
    synonyms: leapt, bound, pounce, spring, move up and down, go up and down
    similar: backflip, breach, dunk, flip, hurdle, somersault, vault, do a backflip, do a flip
  dance:
    known: dance, twirl, groove, do a dance
    synonyms: boogie, jive, party, prance
    similar: >-
      breakdance, celebrate, cheer, fight, fought, karate, moonwalk, perform, pirouette, punch, rap,
      salsa, sing, sang, tango, twerk, waltz, play guitar, play the guitar, play a guitar, play
      piano, play the piano, play music, play drums, play the drums, play violin, play the violin
  fly:
    known: fly, soar, glide, flutter, swoop
    synonyms: flew, flown, flight, buzz, flap, flit, migrate
  swim:
    known: swim, dive, splash
    synonyms: swam, go for a swim, paddle
    similar: bathe, snorkel, surf, take a bath
  drive:
    known: drive, speed, cruise
    synonyms: drove, driven, chug, commute
    similar: accelerate, steer, tow
  ride:
    known: ride, ride a bike, ride a bicycle, cycle, bike
    synonyms: >-
      rode, pedal, ride bike, ride bicycle, ride the bike, ride his bike, ride her bike, ride his
      bicycle, ride her bicycle, on a bike, on a bicycle
    similar: skateboard, on a motorcycle, on a scooter
  wave:
    known: wave, greet, wave hello, wave at the camera, say hi
    synonyms: say goodbye, say hello, welcome
    similar: applaud, beckon, clap, gesture, point, salute, speak, talk, teach
  sit:
    known: sit, rest, relax, meditate, sit down
    synonyms: sat, seated, chill
    similar: >-
      asleep, crouch, do yoga, doze, dream, kneel, lay, lie, lying, lie down, lounge, nap, perch,
      pray, read, sleep, slept, snooze, squat, study, sunbathe, type, write, yoga
  play:
    known: play, play with a ball, have fun, play basketball
    synonyms: frolic, romp, play ball, play with the ball
    similar: >-
      catch, dribble, juggle, kick, throw, threw, toss, play football, play soccer, play tennis,
      play baseball
  stand:
    known: >-
      stand, stand still, stay still, wait, stay, look, watch, stare, smile, pose, stop, do not move
    synonyms: stood, gaze, halt, idle, motionless, parked, pause, not move, not moving
    similar: >-
      admire, bake, bark, blink, breathe, chew, cook, cry, drink, eat, ate, fish, freeze, grin,
      growl, hide, hold, howl, hug, kiss, laugh, lick, listen, meow, paint, purr, roar, scream,
      shout, think, work, yawn
  turn:
    known: turn, turn around, spin, rotate, spin around, turn round
    synonyms: spun, pivot, revolve, swirl, swivel, whirl
    similar: roll, twist
  nearer:
    known: >-
      come nearer, come closer, approach, come towards the camera, grow, get bigger, become larger
    synonyms: >-
      grew, enlarge, expand, get closer, get larger, move closer, towards the camera, toward the
      camera, towards me
    similar: appear, arrive, bloom, blossom, inflate, sprout, swell, zoom in
  away:
    known: go away, move away, leave, disappear in the distance, shrink, get smaller, become smaller
    synonyms: shrank, depart, into the distance, recede, retreat, went away
    similar: deflate, disappear, fade, melt, vanish, zoom out
  rise:
    known: rise, take off, lift off, launch, fly up, blast off, go up
    synonyms: ascend, liftoff, takeoff, took off, flew up, went up
  land:
    known: land, come down, touch down, descend
    synonyms: came down, touchdown
  sink:
    known: sink
    synonyms: sank
    similar: drown, submerge
  fall:
    known: fall, fall down, drop, tumble, fall from the sky
    synonyms: fell, fallen, plummet, plunge
    similar: collapse, crash, faint, skydive, slip, stumble, topple, trip
  float:
    known: float, hover, drift, hang in the air
    synonyms: bob, levitate
  swing:
    known: swing
    synonyms: swung, dangle, ring, rock, sway, wobble
    similar: flutter in the wind, nod, wag
  circle:
    known: circle, move in a circle, go round in a circle
    synonyms: in a circle, in circles, loop, orbit
    similar: spiral
  shake:
    known: shake, tremble
    synonyms: shook, jiggle, quiver, rattle, shiver, shudder, vibrate, wiggle
  # The character's default action: a dog walks, a car drives.
  move:
    known: move, go, pass by, travel, come, head, cross
    synonyms: went, came, enter, journey, pass, sail, voyage
    similar: row

scenes:
  park: >-
    park, garden, backyard, playground, yard, campus, courtyard, lawn, orchard, outdoors, outside,
    picnic, stadium, zoo
  city: >-
    city, street, road, town, highway, new york, airport, alley, avenue, berlin, bridge, building,
    chicago, downtown, dubai, freeway, london, los angeles, market, manhattan, motorway, paris,
    parking lot, plaza, racetrack, railway, rome, roof, rooftop, runway, sidewalk, skyline,
    skyscraper, station, suburb, times square, tokyo, track, traffic, tunnel, urban
  forest: >-
    forest, woods, jungle, trees, amazon, bamboo, branch, grove, rainforest, swamp, trail,
    wilderness, woodland
  beach: beach, sand, by the sea, shore, bay, coast, hawaii, island, seashore, seaside
  sky: sky, air, cloud, heaven, midair, rainbow, storm
  sea: >-
    sea, ocean, water, underwater, pool, lake, river, aquarium, bath, bathtub, canal, coral, creek,
    fish tank, harbor, lagoon, ocean waves, pond, puddle, reef, sea waves, stream, swimming pool,
    waterfall
  meadow: >-
    field, grass, meadow, farm, hill, countryside, village, africa, barn, castle, farmyard, grassland,
    hillside, nature, pasture, plains, prairie, ranch, safari, savanna, savannah, valley, vineyard
  snow: >-
    snow, ice, snowy, antarctica, alaska, arctic, blizzard, frozen, glacier, iceberg, icy,
    north pole, rink, snowfall, snowing, snowstorm, tundra, winter
  mountains: >-
    mountain, alps, canyon, cave, cliff, everest, highlands, himalayas, mountaintop, peak, slope,
    summit, volcano
  desert: desert, dune, sahara, egypt, oasis, outback, pyramid, wasteland, wild west
  space: >-
    space, moon, mars, stars, galaxy, cosmos, earth, jupiter, milky way, nebula, planet, saturn,
    universe
  room: >-
    room, house, home, kitchen, bedroom, floor, office, bed, apartment, bar, bathroom, cafe, carpet,
    chair, church, classroom, club, couch, desk, factory, garage, gym, hall, hallway, hospital,
    hotel, indoors, inside, lab, laboratory, library, mall, museum, restaurant, rug, school, sofa,
    stage, store, studio, supermarket, table, theater, window

modifiers:
  left: left, leftwards, leftward, from right to left, from the right to the left, right to left, from the right
  right: right, rightwards, rightward, from left to right, from the left to the right, left to right, from the left
  up: up, upward, upwards, higher
  down: down, downward, downwards
  clockwise: clockwise
  counter-clockwise: counter clockwise, counterclockwise, anticlockwise, anti clockwise
  slowly: slowly, very slowly, in slow motion, gently, slow, slow motion, calmly, lazily, leisurely
  quickly: quickly, fast, very fast, rapidly, at full speed, at high speed, quick, speedily, swiftly
  night: >-
    night, in the dark, under the moon, moonlight, darkness, evening, midnight, moonlit, nighttime,
    starry, under the stars, at the moon
  then: then, after that, afterwards, finally, later
  # Phrases that contain a listed word but do not describe the character or its action.
  ignored: >-
    drone view, drone shot, drone footage, camera shake, camera zoom, bird's eye, fish eye, close up,
    up and down, back and forth, up the, up a, down the, down a, up to, dressed up, right now,
    up an, down an, good looking, unreal engine, doing, living, rolling hills

# Words for an appearance that the built-in models cannot change.
colors: >-
  beige, black, blue, brown, gold, golden, gray, green, grey, orange, pink, purple, red, silver,
  violet, white, yellow
weather: >-
  dawn, dusk, fog, foggy, lightning, mist, misty, rain, raining, rainy, storm, stormy, sunrise,
  sunset, thunderstorm, twilight

# These two lists affect only warnings. `objects` select an action or scene that does not show them.
objects: >-
  ball, barn, basketball, bathtub, bed, branch, bridge, carpet, castle, cave, chair, church, desk,
  iceberg, puddle, pyramid, rainbow, roof, rooftop, rug, stage, table, tunnel, volcano, waterfall
# Words that stand where an object could, as in "runs with joy", but add no object to the video.
not_objects: >-
  afternoon, arm, arms, background, bit, body, camera, colors, day, detail, details, distance, ease,
  energy, eyes, face, feet, fins, frame, fur, grace, ground, hair, hand, hands, head, it, joy, legs,
  light, lighting, little, lot, morning, motion, paws, quality, screen, side, smile, speed, style,
  sun, sunshine, tail, time, top, viewer, way, while, wind, wings

# Directions and paths, keyed by the actions that show them. A substitute with any other action
# gets a warning. `diagonal` stands for rising or sinking to the left or right.
paths:
  none: >-
    backward, backwards, in reverse, reverses, reversing, backs up, backing up, back, and back,
    then back, north, south, east, west, sideways, sideward, sidewards,
    laterally, to the side, zigzag, zigzags, zigzagging, zig zag, zig zags, figure eight,
    figure of eight, in a curve, in curves, in an arc, in a square, in a spiral, in spirals,
    upside down, uphill, downhill, upstairs, downstairs, upstream, downstream, up a hill,
    up the hill, down a hill, down the hill, up a mountain, up the mountain, down a mountain,
    down the mountain, up the stairs, down the stairs, northward, southward, eastward, westward,
    aside, rearward, backs away, backing away
  walk run jump fly swim drive ride move: >-
    back to the left, back to the right, then back to the left, then back to the right
  circle turn: >-
    in a circle, in circles, in a loop, in loops, round and round, around and around, clockwise,
    counterclockwise, anticlockwise, counter clockwise, anti clockwise, around
  swing shake dance wave: back and forth, side to side, to and fro, left and right, right and left
  jump float: up and down
  stand sit jump turn dance wave float shake swing: in place, on the spot
  rise jump: upward, upwards, up to the sky
  sink land fall: downward, downwards
  rise sink land fall jump: vertically
  diagonal: diagonal, diagonally, up to the left, up to the right
  nearer: >-
    toward the camera, towards the camera, toward the viewer, towards the viewer, toward me,
    towards me, toward us, towards us, closer, nearer, toward you, towards you, toward camera,
    towards camera, toward the screen, towards the screen, to the camera, at the camera
  away: away, into the distance

# Paths that also get a warning in a prompt that is used as typed. `tiny` knows these words, but
# "runs around" runs straight. In contrast, it does follow "runs away".
ignored_paths: around, up and down, to the camera, at the camera
