"""The locks of real applications, taken through two nodes and an empty restart."""
