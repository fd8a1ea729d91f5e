"""Stripe's REST API v1 for payment intents and refunds. Source: https://docs.stripe.com/api."""
