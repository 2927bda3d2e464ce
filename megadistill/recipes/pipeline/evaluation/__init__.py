"""`eval recipe`: tests the models of a recipe, and writes its model and its report."""
