"""Rules for the files that a spec or its data names.

`exclusions.py` keeps secrets out of the data, which is sent to members. `by_products.py` finds what
else lies among the data and is none.
"""
