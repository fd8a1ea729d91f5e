# A scripted model: it renames a function, and forgets the caller.
- calls: [{tool: read_file, args: {file_path: /prices.py}}]
- calls: [{tool: edit_file, args: {file_path: /prices.py, old_string: total, new_string: gross}}]
- calls: [{tool: write_file, args: {file_path: /CHANGES.md, content: "Renamed total to gross.\n"}}]
- say: I renamed total to gross.
