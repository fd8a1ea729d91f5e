"""The values that all layers share: tools, plans, outcomes, reports and errors.

May import no other package of Countermand.
"""
