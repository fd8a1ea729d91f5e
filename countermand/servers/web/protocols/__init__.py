"""Other programs' ways into a conversation: AG-UI, OpenAI's responses, and A2A. Each message is a turn, so a saga."""
