# Words and templates from the captions of the sprites dataset.
templates:
  - "a {noun} {verb} {adverb} {place}"
  - "a {noun} moves {direction} {adverb} {place}"
content:
  noun: [car, rocket, balloon, fish, frog, duck, whale, guitar]
  place: [in the sky, at night, on the grass, on the sand, in the snow]
motion:
  verb: [falls, bounces, grows, shrinks, swings, circles, shakes, sinks]
  direction:
    - to the left
    - to the right
    - up
    - down
    - up and to the left
    - up and to the right
    - down and to the left
    - down and to the right
  adverb: [slowly, quickly]
