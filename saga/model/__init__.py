"""The values that all layers share: tools, outcomes, reports and errors.

May import no other package of Countermand.
"""
