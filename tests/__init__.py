import os

# Before LangGraph is imported: its checkpoints then restore only the types that a graph declares.
os.environ.setdefault("LANGGRAPH_STRICT_MSGPACK", "true")
