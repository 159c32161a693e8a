# Maps everyday English to the characters, actions and scenes of the built-in models.
#
# Each value is a comma-separated list of phrases. `known` phrases occur in the training captions of
# a built-in model. `similar` phrases do not, and are replaced before a video is generated.
# Nouns are singular and verbs are in the base form; regular inflections are derived when the file is
# loaded. If a phrase is listed twice in one section, the first entry wins.

characters:
  man:
    known: man, men, boy, guy, gentleman, gentlemen, father, dad
    similar: >-
      actor, barber, batman, bro, brother, businessman, businessmen, butler, cameraman, caveman,
      cowboy, daddy, dude, duke, emperor, fireman, firemen, fisherman, fishermen, gladiator,
      grandad, grandfather, grandpa, grandson, groom, harry potter, hulk, husband, iron man,
      ironman, jesus, king, knight, lad, lord, lumberjack, mailman, male, mario, messi, monk,
      nephew, papa, pharaoh, pirate, policeman, policemen, pope, postman, priest, prince, ronaldo,
      salesman, samurai, santa, santa claus, schoolboy, sheriff, sir, son, spider man, spiderman,
      sultan, superman, uncle, viking, waiter, wizard, boyfriend, hombre, homme, mann
  woman:
    known: woman, women, girl, lady, mother, mom
    similar: >-
      actress, aunt, ballerina, barbie, bride, businesswoman, cheerleader, cinderella, cowgirl,
      daughter, duchess, empress, female, geisha, girlfriend, goddess, granddaughter, grandma,
      grandmother, granny, heroine, housewife, madam, maid, mama, mommy, mum, nanny, niece, nun,
      nurse, policewoman, princess, queen, schoolgirl, sister, stewardess, waitress, wife, witch,
      mujer, femme, frau
  person:
    known: person, people, child, children, kid, human, someone
    similar: >-
      acrobat, adult, adventurer, agent, alien, android, ape, archer, architect, artist, assassin,
      astronaut, athlete, audience, baby, backpacker, baker, banker, bartender, bigfoot, biker,
      boss, boxer, builder, burglar, butcher, captain, carpenter, cashier, champion, character,
      chef, chimp, chimpanzee, climber, clown, coach, commuter, cook, cop, cosmonaut, couple, crowd,
      customer, cyborg, cyclist, dancer, dentist, detective, diver, dj, doctor, doll, driver,
      drummer, dwarf, dwarves, electrician, elf, elves, engineer, explorer, family, farmer,
      firefighter, footballer, friend, gamer, gardener, gnome, goblin, golfer, gorilla, guard,
      guitarist, gymnast, hacker, hero, hiker, hobbit, humanoid, hunter, infant, janitor, jogger,
      journalist, judge, juggler, lawyer, librarian, lifeguard, magician, mechanic, miner, minion,
      monkey, baboon, mummy, musician, neighbor, ninja, officer, ogre, orangutan, orc, painter,
      parent, passenger, pedestrian, photographer, pianist, pilot, player, plumber, police,
      politician, president, professor, programmer, puppet, rapper, reporter, rider, robber, robot,
      runner, sailor, scarecrow, scientist, shepherd, shopper, singer, skateboarder, skater,
      skeleton, skier, snowboarder, soldier, somebody, spy, stickman, student, superhero, surfer,
      surgeon, swimmer, teacher, team, teen, teenager, thief, thieves, toddler, tourist, traveler,
      traveller, troll, twin, vampire, vet, villager, villain, warrior, worker, wrestler, writer,
      yeti, zombie, he, she, they, everyone, nobody
  cat:
    known: cat, kitten, kitty
    similar: >-
      bobcat, feline, ferret, garfield, kittycat, lemur, lynx, meerkat, mink, mongoose, ocelot,
      otter, pussycat, raccoon, racoon, red panda, skunk, tabby, tomcat, weasel, gato, katze
  dog:
    known: dog, puppy, corgi, pup
    similar: >-
      animal, badger, beagle, boxer dog, bulldog, canine, chihuahua, collie, coyote, creature,
      dachshund, dalmatian, dingo, doberman, doge, doggie, doggo, doggy, fox, german shepherd,
      greyhound, hound, husky, hyena, jackal, labrador, mutt, pet, pitbull, poodle, pug, retriever,
      rottweiler, shiba, snoopy, spaniel, terrier, werewolf, wolf, wolves, perro, chien, hund,
      bear, grizzly, panda, teddy, teddy bear
  rabbit:
    known: rabbit, bunny, hare
    similar: >-
      beaver, chinchilla, chipmunk, cricket, flea, gerbil, gopher, grasshopper, groundhog, guinea
      pig, hamster, hedgehog, kangaroo, koala, marmot, mice, mole, mouse, pikachu, porcupine,
      possum, rat, rodent, sloth, squirrel, wallaby, wombat
  horse:
    known: horse, pony, stallion
    similar: >-
      alpaca, antelope, bison, buffalo, bull, calf, calves, camel, caribou, cattle, centaur, colt,
      cow, deer, doe, donkey, elk, fawn, foal, gazelle, giraffe, goat, impala, lamb, llama, mare,
      moose, mule, mustang, ox, oxen, pegasus, racehorse, ram, reindeer, sheep, stag, unicorn,
      wildebeest, yak, zebra, caballo, cheval, pferd
  elephant:
    known: elephant
    similar: >-
      dumbo, elefant, hippo, hippopotamus, mammoth, mastodon, rhino, rhinoceros, tapir
  tiger:
    known: tiger
    similar: beast, cheetah, cougar, cub, jaguar, leopard, lion, lioness, panther, puma, simba
  penguin:
    known: penguin
    similar: dodo, emu, kiwi, ostrich, puffin, sea lion, seal, snowman, snowmen, walrus
  dinosaur:
    known: dinosaur, t rex, rex
    similar: >-
      alligator, brachiosaurus, brontosaurus, chameleon, cobra, croc, crocodile, dino, gecko,
      godzilla, iguana, kaiju, komodo, lizard, monster, python, raptor, reptile, salamander,
      snake, stegosaurus, trex, triceratops, tyrannosaurus, velociraptor
  bird:
    known: bird, dove, pigeon, seagull
    similar: >-
      albatross, bat, blackbird, bluebird, budgie, canary, cardinal, cockatoo, crane, crow, cuckoo,
      finch, flamingo, gull, heron, hummingbird, jay, kingfisher, macaw, magpie, nightingale,
      parakeet, parrot, peacock, pelican, raven, robin, songbird, sparrow, starling, stork, swallow,
      toucan, woodpecker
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
    similar: angel, genie, ghoul, grim reaper, phantom, poltergeist, soul, specter, spectre, wraith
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
    similar: >-
      atv, audi, auto, bicycle, bike, bmw, buggy, cab, cart, convertible, coupe, ferrari, hatchback,
      jeep, kart, lamborghini, limo, limousine, mercedes, moped, motorbike, motorcycle, porsche,
      racecar, rickshaw, rover, scooter, supercar, taxi, tesla, toyota, vehicle, coche, voiture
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
    similar: >-
      aeroplane, airbus, airliner, biplane, boeing, bomber, chopper, glider, helicopter, jetliner,
      kite, seaplane, warplane
  ufo:
    known: ufo, spaceship, spacecraft, flying saucer
    similar: >-
      alien ship, asteroid, comet, drone, frisbee, meteor, mothership, quadcopter, satellite,
      saucer, space ship, space station, starship
  rocket:
    known: rocket
    similar: firework, missile, rocket ship, rocketship, shuttle, spacex, torpedo

  balloon:
    known: balloon
    similar: >-
      airship, ball, baseball, beach ball, blimp, bubble, football, heart, hot air balloon, lantern,
      orb, sphere, zeppelin
  bus: {known: bus, similar: "minibus, schoolbus"}
  tractor: {known: tractor, similar: "bulldozer, digger, excavator, forklift, harvester, lawnmower"}
  sailboat:
    known: sailboat
    similar: >-
      battleship, boat, canoe, catamaran, cruise ship, ferry, gondola, kayak, pirate ship, raft,
      rowboat, ship, speedboat, titanic, vessel, warship, yacht
  banana: {known: banana, similar: "baguette, corn, croissant, hot dog, hotdog, sausage"}
  carrot: {known: carrot, similar: "chili, pepper, radish, turnip, vegetable, veggie"}
  eggplant: {known: eggplant, similar: "aubergine, cucumber, grape, pickle, plum, zucchini"}
  strawberry:
    known: strawberry
    similar: apple, berry, blueberry, cherry, fruit, raspberry, tomato, watermelon
  pear:
    known: pear
    similar: avocado, coconut, egg, lemon, lime, mango, melon, peach, pineapple, potato, pumpkin
  ice cream:
    known: ice cream
    similar: >-
      burger, cake, candy, cookie, cupcake, dessert, donut, doughnut, gelato, hamburger, icecream,
      lollipop, muffin, pizza, popsicle, sandwich, sundae
  tree:
    known: tree
    similar: >-
      bonsai, bush, daisy, flower, leaf, maple, oak, palm, pine, plant, rose, sapling, sunflower,
      tulip, willow, autumn leaves
  cactus: {known: "cactus, cacti", similar: "aloe, succulent"}
  umbrella: {known: umbrella, similar: "parachute, parasol"}
  key: {known: key, similar: "coin, hammer, knife, padlock, spoon, sword, wrench"}
  guitar: {known: guitar, similar: "banjo, cello, drum, piano, saxophone, trumpet, ukulele, violin"}
  hat: {known: hat, similar: "beanie, cap, crown, fedora, helmet, sombrero"}
  shoe: {known: shoe, similar: "boot, sandal, slipper, sneaker, sock"}
  bell: {known: bell, similar: "chime, clock, doorbell, gong, pendulum"}
  duck: {known: duck, similar: "geese, goose, mallard, swan"}
  frog: {known: frog, similar: "bullfrog, kermit, newt, toad"}
  whale: {known: whale, similar: "beluga, humpback, manatee, narwhal, orca"}
  octopus:
    known: octopus, octopi
    similar: crab, cuttlefish, jellyfish, kraken, lobster, scorpion, spider, squid, starfish
  chick: {known: chick, similar: "chicken, duckling, hen, quail, rooster, turkey"}
  snail: {known: snail, similar: "ant, caterpillar, centipede, slug, tortoise, turtle, worm"}
  pig: {known: pig, similar: "boar, capybara, hog, piggy, piglet, swine, warthog"}
  mushroom: {known: mushroom, similar: "fungi, fungus, toadstool"}

actions:
  walk:
    known: walk, stroll, wander, march, step, roam, crawl, hike, trot, take a walk
    similar: >-
      amble, carry, climb, creep, explore, follow, go for a walk, graze, limp, lumber, pace, parade,
      patrol, plod, prowl, pull, push, saunter, search, shop, shuffle, slither, sneak, sniff,
      stagger, stalk, stomp, stride, strut, tiptoe, trek, trudge, waddle, wade, took a walk
  run:
    known: run, jog, sprint, race, gallop, dash, rush, chase
    similar: >-
      ran, attack, bolt, canter, charge, dart, escape, exercise, fetch, flee, fled, go for a run,
      hunt, hurry, pursue, scamper, scramble, scurry, skate, ski, slide, snowboard, stampede, train,
      work out, zoom
  jump:
    known: jump, hop, leap, bounce, skip, jump up and down
    similar: >-
      leapt, backflip, bound, breach, dunk, flip, hurdle, pounce, somersault, spring, vault,
      move up and down, go up and down, do a backflip, do a flip
  dance:
    known: dance, twirl, groove, do a dance
    similar: >-
      boogie, breakdance, celebrate, cheer, fight, fought, jive, karate, moonwalk, party, perform,
      pirouette, prance, punch, rap, salsa, sing, sang, tango, twerk, waltz, play guitar,
      play the guitar, play a guitar, play piano, play the piano, play music, play drums,
      play the drums, play violin, play the violin
  fly:
    known: fly, soar, glide, flutter, swoop
    similar: flew, flown, flight, buzz, flap, flit, migrate
  swim:
    known: swim, dive, splash
    similar: swam, bathe, go for a swim, paddle, snorkel, surf, take a bath
  drive:
    known: drive, speed, cruise
    similar: drove, driven, accelerate, chug, commute, steer, tow
  ride:
    known: ride, ride a bike, ride a bicycle, cycle, bike
    similar: >-
      rode, pedal, skateboard, ride bike, ride bicycle, ride the bike, ride his bike, ride her bike,
      ride his bicycle, ride her bicycle, on a bike, on a bicycle, on a motorcycle, on a scooter
  wave:
    known: wave, greet, wave hello, wave at the camera, say hi
    similar: >-
      applaud, beckon, clap, gesture, point, salute, say goodbye, say hello, speak, talk, teach,
      welcome
  sit:
    known: sit, rest, relax, meditate, sit down
    similar: >-
      sat, seated, asleep, chill, crouch, do yoga, doze, dream, kneel, lay, lie, lying, lie down,
      lounge, nap, perch, pray, read, sleep, slept, snooze, squat, study, sunbathe, type, write, yoga
  play:
    known: play, play with a ball, have fun, play basketball
    similar: >-
      catch, dribble, frolic, juggle, kick, romp, throw, threw, toss, play ball, play football,
      play soccer, play tennis, play baseball, play with the ball
  stand:
    known: >-
      stand, stand still, stay still, wait, stay, look, watch, stare, smile, pose, stop, do not move
    similar: >-
      stood, admire, bake, bark, blink, breathe, chew, cook, cry, drink, eat, ate, fish, freeze,
      gaze, grin, growl, halt, hide, hold, howl, hug, idle, kiss, laugh, lick, listen, meow,
      motionless, paint, parked, pause, purr, roar, scream, shout, think, work, yawn,
      not move, not moving
  turn:
    known: turn, turn around, spin, rotate, spin around, turn round
    similar: spun, pivot, revolve, roll, swirl, swivel, twist, whirl
  nearer:
    known: >-
      come nearer, come closer, approach, come towards the camera, grow, get bigger, become larger
    similar: >-
      grew, appear, arrive, bloom, blossom, enlarge, expand, get closer, get larger, inflate,
      move closer, sprout, swell, towards the camera, toward the camera, towards me, zoom in
  away:
    known: >-
      go away, move away, leave, disappear in the distance, shrink, get smaller, become smaller
    similar: >-
      shrank, deflate, depart, disappear, fade, into the distance, melt, recede, retreat, vanish,
      went away, zoom out
  rise:
    known: rise, take off, lift off, launch, fly up, blast off, go up
    similar: ascend, liftoff, takeoff, took off, flew up, went up
  land:
    known: land, come down, touch down, descend
    similar: came down, touchdown
  sink: {known: sink, similar: "sank, drown, submerge"}
  fall:
    known: fall, fall down, drop, tumble, fall from the sky
    similar: fell, fallen, collapse, crash, faint, plummet, plunge, skydive, slip, stumble, topple, trip
  float:
    known: float, hover, drift, hang in the air
    similar: bob, levitate
  swing:
    known: swing
    similar: swung, dangle, flutter in the wind, nod, ring, rock, sway, wag, wobble
  circle:
    known: circle, move in a circle, go round in a circle
    similar: in a circle, in circles, loop, orbit, spiral
  shake:
    known: shake, tremble
    similar: shook, jiggle, quiver, rattle, shiver, shudder, vibrate, wiggle
  # The character's default action: a dog walks, a car drives.
  move:
    known: move, go, pass by, travel, come, head, cross
    similar: went, came, enter, journey, pass, row, sail, voyage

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
