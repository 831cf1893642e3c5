"""Models that take images.

`vision.py` builds classifiers, and `picture_tower.py` runs the frozen tower of a vision-language
model.
"""
