"""Rules for the files that a spec or its data names.

`exclusions.py` keeps secrets out of the data, because the data is sent to members, and
`model_files.py` lists the files of a model that are sent. `by_products.py` finds other files that
lie among the data but are not training data, and `splits.py` has the names of splits.
"""
