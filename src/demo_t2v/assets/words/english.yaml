# The template from the pilot study in arXiv 2410.24219 (Figure 1), with similar words.
templates:
  - "A {adjective} {noun} {verb} {adverb} {preposition} the {place}."
content:
  noun: [cat, dog, man, woman, horse, robot, bird, child]
  adjective: [big, small, short, tall, young, white, brown, strange]
  preposition: [across, beside, behind, toward, over, under, around, past]
  place: [bridge, tree, house, river, car, wall, lake, tower]
motion:
  verb: [walks, runs, jumps, crawls, dances, rolls, flies, swims]
  adverb: [quickly, slowly, steadily, clumsily, gracefully, suddenly, calmly, wildly]
