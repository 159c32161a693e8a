# What the `sprites` models can show, and how to phrase it. See ../tiny/grammar.yaml for the format.
groups:
  - characters: [car, fish, bus, tractor, airplane, sailboat, duck, whale, butterfly, octopus, chick, snail, pig, ghost]
    actions: {move: 0}
  - characters: [rocket, balloon]
    actions: {rise: 0}
  - characters: [frog, banana, carrot, eggplant, strawberry, pear, ice cream, hat, shoe, mushroom]
    actions: {jump: 0}
  - characters: [tree, cactus, umbrella, key, guitar, bell]
    actions: {swing: 0}
common_actions: [move, rise, sink, land, fall, jump, turn, nearer, away, swing, circle, shake, stand]
# The vocabulary is so small that any prompt written in it is close to a training caption.
accepts_any_phrase: true

verbs:
  move: moves to the right
  move left: moves to the left
  move right: moves to the right
  rise: moves up
  rise left: moves up and to the left
  rise right: moves up and to the right
  sink: moves down
  sink left: moves down and to the left
  sink right: moves down and to the right
  land: moves down
  fall: falls
  jump: bounces
  turn: spins clockwise
  turn clockwise: spins clockwise
  turn counter-clockwise: spins counter-clockwise
  nearer: grows
  away: shrinks
  swing: swings
  circle: circles
  shake: shakes
  stand: stands still

scenes:
  meadow: on the grass
  beach: on the sand
  sky: in the sky
  snow: in the snow
  space: at night
# There are five backgrounds, so the other scenes map to one of them.
scene_fallbacks: {park: meadow, forest: meadow, city: beach, sea: beach, desert: beach, room: beach, mountains: snow}
# The scene for a prompt that names none. Only objects that fly are put in the sky.
default_scene: meadow
home_scenes:
  sky: [airplane, balloon, butterfly, ghost, rocket]
  beach: [cactus, fish, octopus, sailboat, whale]
night_is_scene: true

action_fallbacks:
  dance: [swing]
  drive: [move]
  float: [swing]
  fly: [move]
  play: [jump]
  ride: [move]
  run: [move]
  sit: [stand]
  swim: [move]
  walk: [move]
  wave: [swing]
character_fallbacks:
  bird: duck
  cat: pig
  dinosaur: frog
  dog: pig
  dragon: butterfly
  eagle: duck
  elephant: pig
  horse: pig
  man: ghost
  penguin: duck
  person: ghost
  rabbit: frog
  shark: whale
  tiger: pig
  train: bus
  truck: bus
  ufo: rocket
  woman: ghost
scene_characters: {sea: fish, sky: balloon, space: rocket}
default_characters: [frog]

colors:
  red: [car, rocket, balloon, sailboat, strawberry, guitar, octopus, mushroom]
  orange: [sailboat, carrot, butterfly]
  yellow: [banana, key, bell, chick]
  gold: [key, bell]
  green: [tractor, pear, tree, cactus, frog, duck]
  blue: [fish, bus, airplane, shoe, whale]
  purple: [eggplant, umbrella]
  pink: [octopus, pig]
  brown: [duck, snail]
  black: [hat]
  gray: [rocket, airplane, whale]
  white: [bus, airplane, sailboat, ice cream, ghost]
