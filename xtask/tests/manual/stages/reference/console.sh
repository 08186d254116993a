## file mcp.json: mcpServers
## after: mcpServers
python3 -m json.tool mcp.json
