"""One reader for each family of file formats. `data.files` chooses among them."""
