"""Strategies that combine learners.

`base.Strategy` is the interface, and `selection` picks one.
"""
