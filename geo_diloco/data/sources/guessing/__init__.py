"""Guess a description of a table's rows, check what it leaves out, and suggest others.

A run stores the description, so this code may change freely.
"""
