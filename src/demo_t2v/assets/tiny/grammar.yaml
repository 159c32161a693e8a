# What `tiny` and `toys` can show, and how to phrase it. The names of characters, actions and scenes
# are those of ../prompt_words.yaml.

# Each action maps to its speed in the training clips, in pixels per frame at 128x128, or to 0 if the
# character stays in place. The first action is the character's default.
groups:
  - characters: [man, woman, person]
    actions: {walk: 4, run: 8, dance: 0, ride: 8, swim: 4, wave: 0, play: 4, sit: 0, jump: 0, fall: 0}
  - characters: [cat, dog, horse, elephant, tiger]
    actions: {walk: 4, run: 8, play: 4, swim: 4, sit: 0, jump: 0, dance: 0, fall: 0}
  - characters: [rabbit]
    actions: {jump: 4, run: 8, sit: 0, dance: 0, fall: 0}
  - characters: [penguin, dinosaur]
    actions: {walk: 4, run: 8, jump: 0, dance: 0, fall: 0}
  - characters: [bird, eagle, butterfly, dragon, ufo]
    actions: {fly: 4, rise: 0, land: 0, float: 0}
  - characters: [airplane]
    actions: {fly: 8, rise: 0, land: 0, float: 0}
  - characters: [rocket]
    actions: {rise: 0, land: 0, float: 0}
  - characters: [ghost]
    actions: {fly: 4, float: 0, dance: 0}
  - characters: [fish]
    actions: {swim: 4, jump: 0, float: 0}
  - characters: [shark]
    actions: {swim: 4, jump: 0}
  - characters: [car, truck, train]
    actions: {drive: 8}
common_actions: [stand, turn, nearer, away]
# In the training timelines, these actions occur only in the first or only in the last segment.
first_only: [fall, land]
last_only: [rise, nearer, away]
max_actions: 2

verbs:
  walk: walks
  run: runs
  jump: jumps
  dance: dances
  fly: flies
  swim: swims
  drive: drives
  ride: rides a bike
  wave: waves
  sit: sits
  play: plays
  stand: stands
  turn: turns around
  nearer: comes nearer
  away: goes away
  rise: rises
  land: lands
  fall: falls
  float: floats
# Actions that can be followed by "to the left" or "to the right".
directed: [walk, run, jump, fly, swim, drive, ride, play]

scenes:
  park: in the park
  city: in the city
  forest: in the forest
  beach: on the beach
  sky: in the sky
  sea: in the sea
  meadow: in the field
  snow: in the snow
  mountains: in the mountains
  desert: in the desert
  space: in space
  room: in the room
# Used instead of the sea if a land character does not swim: "a man sits by the lake".
shore_scene: beach

# Replacements in order of preference. If none applies, the character's default action is used.
action_fallbacks:
  circle: [turn]
  dance: [turn]
  drive: [ride, run]
  fall: [land]
  float: [swim, drive, stand]
  fly: [jump]
  jump: [rise]
  land: [fall]
  play: [jump]
  ride: [run]
  rise: [jump, float]
  shake: [dance, turn]
  sink: [land, fall]
  sit: [stand]
  swing: [dance, float, turn]
  wave: [dance, stand]
character_fallbacks:
  balloon: ufo
  bus: truck
  chick: bird
  duck: bird
  frog: rabbit
  octopus: fish
  pig: dog
  sailboat: shark
  snail: dinosaur
  tractor: truck
  whale: shark
# For prompts without a character: by scene, otherwise the first one that can perform the action.
scene_characters: {sea: fish, sky: bird, space: ufo}
default_characters: [dog, man, bird, car]

# The colors in which the characters are drawn, whatever the prompt says. People's are their shirts'.
colors:
  red: [car, train, rocket]
  orange: [person, cat, dog, fish, tiger, butterfly]
  yellow: [truck, fish]
  gold: [dog, fish]
  green: [dragon, dinosaur]
  blue: [man, airplane]
  purple: [woman, penguin]
  brown: [dog, horse, eagle]
  black: [train, penguin]
  gray: [elephant, shark, ufo, rabbit]
  white: [bird, rabbit, ghost, airplane, rocket, penguin]
# The characters that are drawn with an object when they play.
objects:
  ball: [man, woman, person]
  basketball: [man, woman, person]
