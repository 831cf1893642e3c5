"""Rules for the files that a spec or its data names.

encoding    Recognizes the Unicode encodings from the first bytes of a file.
exclusions  Keeps secrets and metadata out of the data, which is sent to members.
"""
