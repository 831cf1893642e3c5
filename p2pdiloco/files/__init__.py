"""Rules for the files that a spec or its data names.

by_products  Finds what lies among training data and is none: models, logs and test splits.
encoding     Recognizes the Unicode encodings from the first bytes of a file.
exclusions   Keeps secrets and metadata out of the data, which is sent to members.
"""
