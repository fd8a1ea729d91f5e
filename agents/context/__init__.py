"""What a model reads: the messages of a conversation, and how workers share them."""
