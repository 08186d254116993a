"""Times every command, console page, MCP tool and Python call, among few and among many applications."""
