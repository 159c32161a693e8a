"""`train --dry-run`: list what each row of the training data gives, without models or a run folder.

`plans` turns a command's configs into the settings that decide the clips. `video_rows` and
`other_rows` list one dataset each, and `run` holds out the validation clips of all of them.
"""
