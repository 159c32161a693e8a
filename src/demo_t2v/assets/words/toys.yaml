# Words and templates from the captions of the toys dataset, for the `tiny` and `toys` models.
templates:
  - "a {noun} {verb} {adverb} {place}"
  - "a {noun} walks {direction} {adverb} {place}"
content:
  noun: [man, woman, cat, dog, rabbit, horse, elephant, tiger]
  place: [in the park, in the city, in the forest, on the beach, in the snow, in the desert]
motion:
  verb: [walks, runs, jumps, dances, sits, stands, turns around, plays]
  direction: [to the left, to the right]
  adverb: [slowly, quickly]
