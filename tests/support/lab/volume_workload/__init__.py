"""The image and the objects of the volume tests."""
